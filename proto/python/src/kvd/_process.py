"""State that must not be shared with a forked process.

uWSGI forks from C without running Python's fork hooks, so the process ID is checked on every use.
"""

import os
import random
import sys
import weakref
from collections.abc import Callable
from typing import Any, Generic, TypeVar

T = TypeVar("T")

rng = random.SystemRandom()
"""The default generator is reseeded by a fork hook, so workers could all choose the same jitter."""


class ProcessLocal(Generic[T]):
    """A value that each process creates for itself on first use."""

    def __init__(self, create: Callable[[], T]) -> None:
        self._create = create
        self._by_pid: dict[int, T] = {}
        _instances.add(self)

    def get(self) -> T:
        pid = os.getpid()
        if pid not in self._by_pid:
            # A mutex could be inherited in the locked state, whereas setdefault() is atomic.
            self._by_pid.setdefault(pid, self._create())
            for ancestor in self._by_pid.copy().keys() - {pid}:
                self._by_pid.pop(ancestor, None)
        return self._by_pid[pid]


def is_uwsgi_master() -> bool:
    """Returns whether uWSGI forks its workers from this process.

    If another thread holds or awaits the GIL during such a fork, the worker deadlocks.
    """
    uwsgi = sys.modules.get("uwsgi")
    if uwsgi is None or not hasattr(uwsgi, "worker_id"):
        return False
    # Mules and spoolers also have worker ID 0. Without --master, there is no master PID.
    return uwsgi.worker_id() == 0 and uwsgi.masterpid() in (0, os.getpid())


_instances: weakref.WeakSet[ProcessLocal[Any]] = weakref.WeakSet()


def _discard_inherited_values() -> None:
    for instance in _instances:
        instance._by_pid.clear()


# If hooks do run, inherited sockets are closed before a daemonizing child reuses their descriptors.
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_discard_inherited_values)
