"""`parse_options` as a node calls it, including the settings of its features."""

from functools import partial

from meshnet.features import load
from meshnet.settings import options

parse_options = partial(options.parse_options, load=load)
