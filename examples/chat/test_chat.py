"""Tests of chat.py with two workers in this process. Run `python -m pytest` in this directory."""

import secrets
import time
from collections.abc import Iterator
from contextlib import ExitStack

import pytest
from chat import serve
from fastapi import FastAPI, WebSocketDisconnect
from fastapi.testclient import TestClient
from starlette.testclient import WebSocketDenialResponse

from meshnet.testing import isolate

type Workers = tuple[TestClient, TestClient]


@pytest.fixture
def workers(monkeypatch: pytest.MonkeyPatch) -> Iterator[Workers]:
    monkeypatch.setenv("MESHNET_PASSWORD", secrets.token_hex())
    monkeypatch.setenv("CHAT_LISTEN", "127.0.0.1:0")
    monkeypatch.setenv("CHAT_PEERS", "")
    with TestClient(FastAPI(lifespan=serve)) as a:
        monkeypatch.setenv("CHAT_PEERS", a.app_state["mesh"].address)
        with TestClient(FastAPI(lifespan=serve)) as b:
            yield a, b


def log_in(worker: TestClient, user: str) -> dict[str, str]:
    """Log in, and return the request headers of the new session."""
    response = worker.post("/login", params={"user": user})
    return {"cookie": f"session={response.cookies['session']}"}


def test_login_and_logout_apply_to_the_next_request_at_another_worker(workers: Workers) -> None:
    a, b = workers
    ann = log_in(a, "ann")
    assert b.get("/me", headers=ann).json() == "ann"
    b.post("/logout", headers=ann)
    assert a.get("/me", headers=ann).status_code == 401


def test_logout_holds_after_a_partition(workers: Workers) -> None:
    a, b = workers
    ann = log_in(a, "ann")
    with isolate(b.app_state["mesh"]):
        a.post("/logout", headers=ann)
        assert b.get("/me", headers=ann).status_code == 200  # b extends the session
    deadline = time.monotonic() + 10
    while b.get("/me", headers=ann).status_code != 401:
        assert time.monotonic() < deadline
    assert a.get("/me", headers=ann).status_code == 401


def test_worker_stops_although_no_other_has_its_last_write(
    workers: Workers, caplog: pytest.LogCaptureFixture
) -> None:
    ann = log_in(workers[0], "ann")
    with ExitStack() as partition, TestClient(FastAPI(lifespan=serve)) as worker:
        partition.enter_context(isolate(worker.app_state["mesh"]))
        assert worker.post("/logout", headers=ann).status_code == 200
    assert "writes not replicated" in caplog.text


@pytest.mark.parametrize("headers", [{}, {"cookie": "session=unknown"}])
def test_chat_needs_a_session(workers: Workers, headers: dict[str, str]) -> None:
    chat = workers[0].websocket_connect("/chat", headers=headers)
    with pytest.raises(WebSocketDenialResponse) as denial, chat:
        pass
    assert denial.value.status_code == 401


def test_chat_reaches_both_workers_and_survives_a_too_long_message(workers: Workers) -> None:
    a, b = workers
    with (
        a.websocket_connect("/chat", headers=log_in(a, "ann")) as ann,
        b.websocket_connect("/chat", headers=log_in(b, "bob")) as bob,
    ):
        ann.send_text("x" * 70_000)
        assert ann.receive_text() == "(message too long)"
        ann.send_text("x" * 60_000)
        assert ann.receive_text() == bob.receive_text() == "ann: " + "x" * 60_000


def test_logout_ends_an_open_chat(workers: Workers) -> None:
    a, b = workers
    session = log_in(a, "ann")
    with (
        a.websocket_connect("/chat", headers=session) as ann,
        a.websocket_connect("/chat", headers=log_in(a, "bob")) as bob,
    ):
        b.post("/logout", headers=session)
        bob.send_text("has ann left?")
        assert bob.receive_text() == "bob: has ann left?"
        ann.send_text("no")
        with pytest.raises(WebSocketDisconnect):
            ann.receive_text()
