"""Sessions and a chat that all workers of a FastAPI service share; see docs/guides/library.md."""

import asyncio
import os
import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from weakref import WeakKeyDictionary

from fastapi import Cookie, FastAPI, HTTPException, Query, Response, WebSocket, WebSocketDisconnect

from meshnet import TEXT, Mesh, MeshConfig, errors


@asynccontextmanager
async def serve(app: FastAPI) -> AsyncIterator[dict[str, Mesh]]:
    peers, password = os.environ["CHAT_PEERS"].split(), os.environ["MESHNET_PASSWORD"]
    for listen in os.environ.get("CHAT_LISTEN", ":6783 :6784 :0").split():
        mesh = Mesh(MeshConfig(listen=listen, peers=peers, password=password))
        with suppress(errors.ListenError):  # Another worker has this port.
            await mesh.start()
            break
    sessions = await mesh.expiring_map("sessions", TEXT, ttl_s=3600, allow_offline=True)
    clients = WeakKeyDictionary[WebSocket, str]()  # A closed client is garbage collected.

    @app.post("/login")
    async def log_in(response: Response, user: str = Query(pattern=r"^\w{1,32}$")) -> None:
        session = secrets.token_urlsafe()
        await sessions.put(session, user)
        await mesh.wait_delivered()
        response.set_cookie("session", session, secure=True, httponly=True, samesite="strict")

    @app.post("/logout")
    async def log_out(session: str = Cookie(pattern=r"^[!-~]{1,64}$")) -> None:
        await sessions.remove(session)
        await mesh.wait_delivered()

    @app.get("/me")
    async def authenticate(session: str = Cookie("")) -> str:
        if not await sessions.touch(session):
            raise HTTPException(401)
        return sessions[session]

    @app.websocket("/chat")
    async def chat(client: WebSocket, session: str = Cookie("")) -> None:
        user = await authenticate(session)
        await client.accept()
        clients[client] = session
        while (text := (await client.receive()).get("text")) is not None:
            if not await sessions.touch(session):
                await client.close(1008, "the session has ended")
                return
            try:
                await mesh.publish("chat", f"{user}: {text}".encode())
                broadcast(f"{user}: {text}")
            except ValueError:
                await send(client, "(message too long)")

    def broadcast(line: str) -> None:
        for client, session in clients.items():
            if session in sessions:
                tasks.create_task(send(client, line))  # A slow client delays only itself.

    async def send(client: WebSocket, line: str) -> None:
        with suppress(TimeoutError, WebSocketDisconnect, RuntimeError):  # It is slow or closed.
            await asyncio.wait_for(client.send_text(line), 5)

    async def relay() -> None:
        async with mesh.read("chat") as messages:
            async for message in messages:
                broadcast(message.payload.decode())

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(relay())
        yield {"mesh": mesh}
        # `stop` logs a warning if no other worker has the last writes. A retry cannot save them.
        with suppress(errors.DeliveryError):
            await mesh.stop()


app = FastAPI(lifespan=serve)
