"""A TCP proxy on loopback that makes a server seem further away."""

import asyncio
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress

HOST = "127.0.0.1"


@contextmanager
def delayed(port: int, round_trip_ms: float) -> Iterator[int]:
    """Yield a port that leads to `port`. Close your connections before the block ends."""
    loop = asyncio.new_event_loop()
    one_way = round_trip_ms / 2000

    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(ConnectionError):
            while data := await reader.read(1 << 20):
                loop.call_later(one_way, writer.write, data)
        await asyncio.sleep(one_way)
        writer.close()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        server_reader, server_writer = await asyncio.open_connection(HOST, port)
        await asyncio.gather(forward(reader, server_writer), forward(server_reader, writer))

    listener = loop.run_until_complete(asyncio.start_server(serve, HOST, 0))
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    try:
        yield listener.sockets[0].getsockname()[1]
    finally:
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        listener.close()
        if connections := asyncio.all_tasks(loop):
            loop.run_until_complete(asyncio.wait(connections))
        loop.close()
