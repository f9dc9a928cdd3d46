"""The endpoint of `gateway.py` as a small company would write it: gateway_rival.py PORT BROKER SECRET."""

import asyncio
import hmac
import json
import sys
import threading
import time

import uvloop
from aiohttp import web
from confluent_kafka import KafkaError, Message, Producer

port, broker, secret = sys.argv[1:]
producer = Producer({"bootstrap.servers": broker, "enable.idempotence": True, "linger.ms": 1})


async def receive(request: web.Request) -> web.Response:
    body = await request.read()
    fields = dict(item.split("=", 1) for item in request.headers["Stripe-Signature"].split(","))
    expected = hmac.digest(secret.encode(), f"{fields['t']}.".encode() + body, "sha256").hex()
    if not hmac.compare_digest(expected, fields["v1"]) or abs(time.time() - int(fields["t"])) > 300:
        return web.Response(status=401)

    loop = asyncio.get_running_loop()
    stored: asyncio.Future[Message | None] = loop.create_future()

    def report(error: KafkaError | None, message: Message) -> None:
        loop.call_soon_threadsafe(stored.set_result, None if error else message)

    key = json.loads(body)["data"]["object"]["id"]
    producer.produce("payments", body, key, headers={"content-type": request.content_type}, on_delivery=report)
    if (message := await stored) is None:
        return web.Response(status=503)
    return web.json_response({"partition": message.partition(), "offset": message.offset()})


def poll() -> None:
    while True:
        producer.poll(1)


threading.Thread(target=poll, daemon=True).start()
application = web.Application()
application.router.add_post("/payments", receive)
web.run_app(application, host="127.0.0.1", port=int(port), access_log=None, loop=uvloop.new_event_loop())
