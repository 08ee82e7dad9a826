"""gRPC's asyncio and blocking APIs. The handlers take bytes, so protobuf costs nothing."""

from concurrent.futures import ThreadPoolExecutor

import grpc

from library.client import Client, respond


def bind(server, answer):
    """Register the handler and a free port, and return the server's address."""
    methods = {"rpc": grpc.unary_unary_rpc_method_handler(answer)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("bench", methods)])
    return f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"


class Grpc(Client):
    api = grpc.aio

    async def connect(self, address):
        if not address:
            return await self.listen()
        self.channel = self.api.insecure_channel(address, [("grpc.enable_http_proxy", 0)])
        self.stub = self.channel.unary_unary("/bench/rpc")
        return address

    async def listen(self):
        async def answer(request, _context):
            return respond(request)

        self.server = grpc.aio.server()
        return bind(self.server, answer)

    async def serve(self):
        await self.server.start()

    async def ask(self, request):
        return await self.stub(request)


class BlockingGrpc(Grpc):
    api = grpc
    is_blocking = True

    async def listen(self):
        self.server = grpc.server(ThreadPoolExecutor())
        return bind(self.server, lambda request, _context: respond(request))

    async def serve(self):
        self.server.start()

    async def ask(self, request):
        return self.stub(request)
