"""web3.py's published provider suite, pointed at a node: one subclass for each of its classes."""

import asyncio
import os

import pytest_asyncio
from web3 import AsyncWeb3, WebSocketProvider
from web3._utils.module_testing import (
    AsyncEthModuleTest,
    AsyncNetModuleTest,
    EthModuleTest,
    GoEthereumAsyncTxPoolModuleTest,
    GoEthereumTxPoolModuleTest,
    NetModuleTest,
    Web3ModuleTest,
)
from web3._utils.module_testing.persistent_connection_provider import PersistentConnectionProviderTest
from web3._utils.module_testing.web3_module import AsyncWeb3ModuleTest
from web3.utils.subscriptions import NewHeadsSubscription

from conftest import signing


def check_version(client_version):
    assert "/" in client_version


class TestEth(EthModuleTest):
    pass


class TestAsyncEth(AsyncEthModuleTest):
    pass


class TestNet(NetModuleTest):
    pass


class TestAsyncNet(AsyncNetModuleTest):
    pass


class TestWeb3(Web3ModuleTest):
    def _check_web3_client_version(self, client_version):
        check_version(client_version)


class TestAsyncWeb3(AsyncWeb3ModuleTest):
    def _check_web3_client_version(self, client_version):
        check_version(client_version)


class TestTxPool(GoEthereumTxPoolModuleTest):
    pass


class TestAsyncTxPool(GoEthereumAsyncTxPoolModuleTest):
    pass


async def mine_for_subscribers(manager, chain):
    """Mines one block for each subscription to heads, once web3.py has registered it.

    Blocks on a timer race with the tests: web3.py puts a head that arrives directly after a subscription's id into the wrong queue,
    and one test injects a head of its own and expects to read it first.
    """
    served = set()
    while True:
        for subscription in manager.subscriptions:
            if isinstance(subscription, NewHeadsSubscription) and subscription.id not in served:
                served.add(subscription.id)
                chain["w3"].manager.request_blocking("evm_mine", [])
        await asyncio.sleep(0.01)


class TestWebSocket(PersistentConnectionProviderTest):
    @pytest_asyncio.fixture
    async def async_w3(self, chain):
        url = os.environ["SUITE_URL"].replace("http", "ws", 1)
        async with AsyncWeb3(WebSocketProvider(url)) as w3:
            miner = asyncio.create_task(mine_for_subscribers(w3.subscription_manager, chain))
            yield signing(w3)
            miner.cancel()
