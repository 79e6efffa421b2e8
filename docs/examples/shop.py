"""A shop: numbered orders, stock, a live page, and a job that one of its processes runs. Usage: shop.py PORT"""

import asyncio
import os
import sys
from contextlib import suppress

import ratoon.aio
from aiohttp import web

db = ratoon.aio.connect(timeout=120)
orders, shop = db["orders"], db["shop"]
routes = web.RouteTableDef()
PAGE = """<!doctype html><title>Orders</title><ol></ol><script>
new EventSource("/events").onmessage = (event) =>
  document.querySelector("ol").append(Object.assign(document.createElement("li"), {textContent: event.data}));
</script>"""


@routes.put("/orders/{id}")
async def place(request: web.Request) -> web.Response:
    """The customer chooses the id, so a second click orders nothing more."""
    key, item = request.match_info["id"], await request.text()
    if await orders.get(key) is None:
        order = {"item": item, "number": await shop.increment("last-number")}
        with suppress(ratoon.ConditionFailed):
            async with db.batch() as batch:
                batch.put(orders, key, order, if_exists=False)
                batch.increment(shop, f"stock/{item}", -1)
    return web.json_response(await orders.get(key))


@routes.get("/")
async def page(request: web.Request) -> web.Response:
    return web.Response(text=PAGE, content_type="text/html")


@routes.get("/events")
async def events(request: web.Request) -> web.StreamResponse:
    """The cursor of an event is its id. A browser that reconnects sends the last one."""
    watch = await orders.watch(cursor=request.headers.get("Last-Event-ID"))
    response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
    await response.prepare(request)
    async for event in watch:
        await response.write(f"id: {event.cursor}\ndata: {event.key}\n\n".encode())
    return response


async def report() -> None:
    """Stores the number of orders twice a second. If this process stalls, another one takes over."""
    while True:
        async with await shop.lock("reporter", ttl=2) as lock:
            with suppress(ratoon.ConditionFailed):
                while True:
                    summary = {"orders": await orders.count(), "pid": os.getpid(), "fence": lock.fence}
                    async with db.batch(guard=lock) as batch:
                        batch.put(shop, "report", summary)
                    await asyncio.sleep(0.5)


async def main() -> None:
    await orders.create()
    await shop.create()
    application = web.Application()
    application.add_routes(routes)
    runner = web.AppRunner(application, handler_cancellation=True)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", int(sys.argv[1])).start()
    print(f"http://127.0.0.1:{runner.addresses[0][1]}", flush=True)
    await report()


asyncio.run(main())
