"""Conditions, and waiting for them."""

import time
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")


def require(condition: object, message: str) -> None:
    if not condition:
        raise RuntimeError(message)


def eventually(attempt: Callable[[], T], seconds: float) -> T:
    deadline = time.monotonic() + seconds
    while True:
        try:
            return attempt()
        except Exception:
            if time.monotonic() > deadline:
                raise

        time.sleep(0.5)
