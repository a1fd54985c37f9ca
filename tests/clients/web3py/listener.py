"""Prints the data of each log of a contract as a number, with web3.py's default settings. `listeners.mjs` runs it.

Usage: listener.py URL ADDRESS. It polls a filter over HTTP, and subscribes over a WebSocket.
"""

import asyncio
import sys
import time

from web3 import AsyncWeb3, HTTPProvider, Web3, WebSocketProvider

URL, ADDRESS = sys.argv[1:]


def report(log):
    print(int.from_bytes(log["data"], "big"), flush=True)


def poll():
    log_filter = Web3(HTTPProvider(URL)).eth.filter({"address": ADDRESS})
    while True:
        for log in log_filter.get_new_entries():
            report(log)
        time.sleep(0.2)


async def subscribe():
    async with AsyncWeb3(WebSocketProvider(URL)) as w3:
        await w3.eth.subscribe("logs", {"address": ADDRESS})
        async for notification in w3.socket.process_subscriptions():
            report(notification["result"])


if URL.startswith("ws"):
    asyncio.run(subscribe())
else:
    poll()
