"""The clock of timeouts.

Tests of applications replace time.monotonic, as freezegun does. With that clock, no call would time
out while it is frozen, and the times that were noted meanwhile could later lie years ahead.
"""

import functools
import sys
import time
from collections.abc import Callable

# freezegun also replaces a module's own references to the function, but not one in a partial.
now: Callable[[], float] = functools.partial(time.monotonic)
if sys.platform == "linux":  # the same clock, even if this module is imported under a fake one
    now = functools.partial(time.clock_gettime, time.CLOCK_MONOTONIC)
