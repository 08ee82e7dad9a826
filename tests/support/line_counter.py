"""Measures work in executed lines of Python, which do not depend on the machine's load."""

import gc
import sys


class LineCounter:
    """Counts the lines that this thread executes in the calls made within the `with` block."""

    def __init__(self):
        self.count = 0

    def __enter__(self):
        self._previous_trace, self._had_gc = sys.gettrace(), gc.isenabled()
        gc.disable()  # Finalisers and garbage-collection callbacks would add lines.
        sys.settrace(self._trace)
        return self

    def __exit__(self, *_):
        sys.settrace(self._previous_trace)
        if self._had_gc:
            gc.enable()

    def _trace(self, _frame, event, _argument):
        self.count += event == "line"
        return self._trace


def count_lines(action, *arguments):
    """Call ``action``, and return the number of lines that it executed."""
    with LineCounter() as lines:
        action(*arguments)
    return lines.count
