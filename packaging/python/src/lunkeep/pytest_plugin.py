"""The pytest fixtures and marker, which installing the wheel registers.

Every pytest run of the environment loads this, so it uses nothing newer than pytest 6.2, which Ubuntu 22.04 ships.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from . import Cluster, Daemon, Disk, Target


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "lunkeep(**arguments): the arguments of lunkeep.Target for lunkeep_target")


@pytest.fixture
def lunkeep_target_factory() -> Iterator[Callable[..., Target]]:
    """Takes the arguments of `lunkeep.Target`, and starts a target that ends with the test."""
    with contextlib.ExitStack() as cleanup:

        def start(*arguments: Any, **keywords: Any) -> Target:
            target = cleanup.enter_context(Target(*arguments, **keywords))
            cleanup.callback(_print_logs, target)
            return target

        yield start


def _print_logs(target: Target) -> None:
    # pytest shows this if the test has failed.
    sys.stderr.write(target.log)
    for process in target.processes:
        sys.stderr.write(f"{process!r}\n{process.output}")


@pytest.fixture
def lunkeep_target(request: pytest.FixtureRequest, lunkeep_target_factory: Callable[..., Target]) -> Target:
    """A new iSCSI target on a free loopback port, with a thin disk of 64 MiB as LUN 0.

    `@pytest.mark.lunkeep(...)` gives it other arguments. The closest marker wins, and `config` is relative
    to the test's file.
    """
    keywords: dict[str, Any] = {}
    for marker in request.node.iter_markers("lunkeep"):
        if marker.args:
            raise TypeError("pytest.mark.lunkeep takes only keyword arguments, such as size=1 << 30")
        keywords = {**marker.kwargs, **keywords}
    if keywords.get("config"):
        keywords["config"] = Path(request.module.__file__).parent / keywords["config"]
    return lunkeep_target_factory(**keywords)


@pytest.fixture
def lunkeep_disk(lunkeep_target: Target) -> Disk:
    """LUN 0 of `lunkeep_target`."""
    return lunkeep_target.disks[0]


@pytest.fixture
def lunkeep_daemon(lunkeep_target: Target) -> Callable[..., Daemon]:
    """A function `(node, *command, env=None)` that starts your program as a node of `lunkeep_target`.

    The program and its descendants end with the test, and a failed test shows their output.
    """
    return lunkeep_target.start_daemon


@pytest.fixture
def lunkeep_cluster(lunkeep_target: Target) -> Callable[..., Cluster]:
    """A function that starts cluster nodes for your resources, with the arguments of `Target.start_cluster`."""
    return lunkeep_target.start_cluster
