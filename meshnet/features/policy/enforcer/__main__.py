"""The entry point of the enforcer's process.

Usage: python -m meshnet.features.policy.enforcer FD [REFUSALS_FILE]
"""

from __future__ import annotations

import gc
import sys

if __name__ == "__main__":
    # A host's first policy waits for these imports, which produce hardly any garbage.
    gc.disable()
    from meshnet.features.policy.enforcer.server import main

    gc.freeze()
    gc.enable()
    main(*sys.argv[1:])
