"""The fixture `klamm_cluster`, which pytest finds through an entry point."""

import inspect
from collections.abc import Iterator
from typing import Any

import pytest

from . import Cluster


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "klamm(**options): the arguments of klamm.Cluster for the fixture klamm_cluster")


@pytest.fixture
def klamm_cluster(request: pytest.FixtureRequest) -> Iterator[Cluster]:
    """A new cluster for this test. Configure it with a mark, as in `@pytest.mark.klamm(nodes=3)`."""
    options: dict[str, Any] = {}
    settings: dict[str, object] = {}
    # The mark of a test adds to those of its class and its module.
    for mark in reversed(list(request.node.iter_markers("klamm"))):
        options.update(inspect.signature(Cluster).bind(*mark.args, **mark.kwargs).arguments)
        settings.update(options.pop("settings", None) or {})
    with Cluster(**options, settings=settings) as cluster:
        yield cluster
