"""Polls a condition until a deadline, so that scripts never sleep for a guessed duration."""

import time
from collections.abc import Callable

# Long enough for several JVMs to start on a machine that is busy with other tests.
TIMEOUT_S = 180
PAUSE_S = 0.1

Description = str | Callable[[], str]


class NodeError(Exception):
    """A process has failed, or a wait has timed out."""


def wait_until[T](
    what: Description, check: Callable[[], T | None], seconds: float = TIMEOUT_S, pause_s: float = PAUSE_S
) -> T:
    """Returns the first true result of `check`. If `what` is a function, it describes the state at the timeout."""
    deadline = time.monotonic() + seconds
    while not (result := check()):
        if time.monotonic() >= deadline:
            raise NodeError(f"timed out waiting until {what() if callable(what) else what}")
        time.sleep(pause_s)
    return result
