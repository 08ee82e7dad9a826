"""A failure in any phase of a feature affects neither the node nor other features."""

import asyncio
import contextlib
import re
from collections.abc import AsyncIterator, Awaitable, Callable
from types import SimpleNamespace
from typing import Any

import pytest

from meshnet.errors import ConfigError, MeshError
from meshnet.feature import Feature, Node, Parts
from meshnet.http.messages import Request
from meshnet.node import feature_supervisor
from meshnet.node.feature_supervisor import FeatureSupervisor
from meshnet.settings.setting import Setting, Settings
from meshnet.troubles import Trouble
from support.local_mesh import local_mesh
from support.local_node import run_features
from support.polling import until


@pytest.fixture(autouse=True)
def short_backoff(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(feature_supervisor, "MIN_BACKOFF_S", 0.01)


def run(test: Callable[[], Awaitable[None]]) -> None:
    asyncio.run(asyncio.wait_for(test(), 20))


def feature(name: str, lifecycle: Callable[[Node], AsyncIterator[Parts]]) -> Feature:
    return Feature(name, contextlib.asynccontextmanager(lifecycle))


@contextlib.asynccontextmanager
async def running(*features: Feature) -> AsyncIterator[FeatureSupervisor]:
    async with local_mesh() as mesh, run_features(mesh, features) as supervisor:
        yield supervisor


def test_feature_that_fails_during_shutdown_is_not_restarted() -> None:
    starts = []

    async def lifecycle(_node: Node) -> AsyncIterator[Parts]:
        starts.append(1)
        try:
            yield Parts()
        finally:
            raise RuntimeError("injected failure")

    async def test() -> None:
        async with running(feature("odd", lifecycle)):
            pass
        assert starts == [1]

    run(test)


@pytest.mark.parametrize("is_at_start", [True, False])
def test_cancelled_task_inside_a_feature_counts_as_a_failure(is_at_start: bool) -> None:
    starts = []

    async def wait_for_cancelled() -> None:
        task = asyncio.ensure_future(asyncio.sleep(60))
        task.cancel()
        await task

    async def lifecycle(_node: Node) -> AsyncIterator[Parts]:
        starts.append(1)
        is_faulty = len(starts) == 1
        if is_faulty and is_at_start:
            await wait_for_cancelled()
        yield Parts(work=wait_for_cancelled() if is_faulty else None)

    async def test() -> None:
        async with running(feature("odd", lifecycle)) as features:
            await until(lambda: len(starts) == 2)
            await until(lambda: not features.mesh.troubles.current())

    run(test)


@pytest.mark.parametrize("fault", ["hang", "exit", "exception"])
def test_feature_that_fails_to_reload_is_reported_and_restarted(
    fault: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(feature_supervisor, "RELOAD_TIMEOUT_S", 0.05)
    reloads, starts = [], []

    async def reload_badly() -> None:
        if fault == "exit":
            raise SystemExit(1)
        if fault == "exception":
            raise KeyError("injected failure")
        await asyncio.Event().wait()

    async def reload() -> None:
        reloads.append(1)

    async def work() -> None:
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.Event().wait()

    async def faulty(_node: Node) -> AsyncIterator[Parts]:
        starts.append(1)
        yield Parts(reloaded=reload_badly, work=work())

    async def other(_node: Node) -> AsyncIterator[Parts]:
        yield Parts(reloaded=reload)

    async def test() -> None:
        async with running(feature("odd", faulty), feature("other", other)) as features:
            [line] = await features.apply_config(SimpleNamespace(settings=Settings({})))
            assert line.startswith("odd ")
            assert "restarting" in line
            assert reloads == [1]
            await until(features.mesh.troubles.current)
            await until(lambda: len(starts) == 2)
            await until(lambda: not features.mesh.troubles.current())

    run(test)


def test_work_that_swallows_cancellation_does_not_delay_shutdown(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(feature_supervisor, "STOP_TIMEOUT_S", 60.0)
    ended = []

    async def work() -> None:
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.Event().wait()

    async def faulty(node: Node) -> AsyncIterator[Parts]:
        yield Parts(work=work())
        ended.append(node.mesh.report()["name"])  # The mesh still runs.

    async def test() -> None:
        async with running(feature("odd", faulty)):
            pass
        assert len(ended) == 1

    run(test)


def test_troubles_of_a_feature_are_cleared_when_it_fails() -> None:
    trouble = Trouble("paper-out", "the printer has no paper")
    may_fail = asyncio.Event()

    async def fail() -> None:
        await may_fail.wait()
        raise ConfigError("there is no printer")

    async def lifecycle(node: Node) -> AsyncIterator[Parts]:
        if may_fail.is_set():
            raise ConfigError("there is no printer")
        node.mesh.troubles.tell("odd", [trouble])
        yield Parts(work=fail())

    async def test() -> None:
        async with running(feature("odd", lifecycle)) as features:
            assert features.mesh.troubles.current() == [trouble]
            may_fail.set()
            await until(lambda: trouble not in features.mesh.troubles.current())
            [failed] = features.mesh.troubles.current()
            assert failed.id == "feature-failed"

    run(test)


def test_error_in_a_task_group_is_unwrapped() -> None:
    async def faulty(_node: Node) -> AsyncIterator[Parts]:
        async with asyncio.TaskGroup():
            raise ConfigError("no printer is named")
        yield Parts()

    async def test() -> None:
        with pytest.raises(ConfigError, match=r"^no printer is named$"):
            async with running(feature("odd", faulty)):
                pass

    run(test)


def test_feature_that_does_not_stop_is_abandoned(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(feature_supervisor, "STOP_TIMEOUT_S", 0.05)
    released = asyncio.Event()
    ended = []

    async def stubborn(_node: Node) -> AsyncIterator[Parts]:
        try:
            yield Parts()
        finally:
            await released.wait()

    async def other(_node: Node) -> AsyncIterator[Parts]:
        try:
            yield Parts()
        finally:
            ended.append(1)

    async def test() -> None:
        async with running(feature("other", other), feature("odd", stubborn)):
            pass
        assert ended == [1]
        released.set()

    run(test)


def test_slow_feature_does_not_delay_node_startup(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """An example is a feature that waits for other peers on the first host of a mesh."""
    monkeypatch.setattr(feature_supervisor, "START_TIMEOUT_S", 0.05)
    released = asyncio.Event()

    async def lifecycle(_node: Node) -> AsyncIterator[Parts]:
        await released.wait()
        yield Parts(report=lambda: "there")

    async def test() -> None:
        async with running(feature("slow", lifecycle)) as features:
            assert "slow" not in features.report()
            released.set()
            await until(lambda: "slow" in features.report())

    run(test)


def build_routes(*paths: str) -> dict[tuple[str, str], Any]:
    async def answer(_request: Request) -> object:
        return paths

    return {("GET", path): answer for path in paths}


def test_two_features_cannot_serve_the_same_route() -> None:
    async def first(_node: Node) -> AsyncIterator[Parts]:
        yield Parts(routes=build_routes("/v1/x"))

    async def second(_node: Node) -> AsyncIterator[Parts]:
        yield Parts(routes=build_routes("/v1/y", "/v1/x"))

    async def test() -> None:
        with pytest.raises(ConfigError, match=r"feature second: .*GET /v1/x .*already"):
            async with running(feature("first", first), feature("second", second)):
                pass

    run(test)


def test_feature_cannot_override_a_node_route() -> None:
    async def faulty(_node: Node) -> AsyncIterator[Parts]:
        yield Parts(routes=build_routes("/v1/report"))

    async def test() -> None:
        with pytest.raises(ConfigError, match=r"feature odd: .*GET /v1/report .*reserved"):
            async with running(feature("odd", faulty)):
                pass

    run(test)


def test_uncalled_work_function_is_rejected() -> None:
    async def work() -> None:
        await asyncio.Event().wait()

    async def faulty(_node: Node) -> AsyncIterator[Parts]:
        yield Parts(work=work)

    async def test() -> None:
        with pytest.raises(ConfigError, match=r"feature odd: .* work\(\)"):
            async with running(feature("odd", faulty)):
                pass

    run(test)


def test_two_features_cannot_serve_the_same_path_on_a_shared_address() -> None:
    at: Setting[Any] = Setting("odd-addr", None, "where")

    def serving(*paths: str) -> Callable[[Node], AsyncIterator[Parts]]:
        async def lifecycle(node: Node) -> AsyncIterator[Parts]:
            async with node.serve(at, ("127.0.0.1", 0), build_routes(*paths)):
                yield Parts()

        return lifecycle

    async def test() -> None:
        async with running(feature("first", serving("/")), feature("second", serving("/x"))):
            pass
        with pytest.raises(MeshError, match=r"--odd-addr: .*GET / .*already"):
            async with running(feature("first", serving("/")), feature("second", serving("/"))):
                pass

    run(test)


@pytest.mark.parametrize("part", [{1, 2}, float("nan")])
def test_value_that_is_not_json_is_omitted_from_the_report(part: object) -> None:
    async def faulty(_node: Node) -> AsyncIterator[Parts]:
        yield Parts(report=lambda: part)

    async def test() -> None:
        async with running(feature("odd", faulty)) as features:
            report = features.report()
            assert "odd" not in report
            assert report["ready"] in (True, False)

    run(test)


def test_failing_report_is_a_trouble_until_it_succeeds(caplog: pytest.LogCaptureFixture) -> None:
    part: list[object] = []

    async def faulty(_node: Node) -> AsyncIterator[Parts]:
        yield Parts(report=lambda: part[0])

    async def test() -> None:
        async with running(feature("odd", faulty)) as features:
            for _ in range(3):
                features.report()
            [trouble] = features.mesh.troubles.current()
            assert trouble.id == "feature-failed"
            assert re.search(r"\bodd\b.* report: IndexError", trouble.text)
            part.append(1)
            features.report()
            assert not features.mesh.troubles.current()

    run(test)
    assert [record.msg for record in caplog.records].count("report of a feature failed") == 1
