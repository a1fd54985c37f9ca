"""Deploys Uniswap V2 and V3 from their published bytecode, and draws calls to them."""

import json
import subprocess
from pathlib import Path
from random import Random

from eth_abi import encode
from eth_utils import keccak
from nodes import Json, Node, until

HERE = Path(__file__).parent
PACKAGES = HERE / "../node_modules/@uniswap"
SENDER = "0xf39fd6e51aad88f6f4ce6ab8827279cfffb92266"
ETHER = 10**18
# Fees in millionths, and the distance between the ticks of each.
TICK_SPACINGS = {100: 1, 500: 10, 3000: 60}
# Returns the sum of the slots 1 to n, where n is the first word of the input.
SUMMER = "0x" + "51" * 20
SUMMER_CODE = "0x5f5f355b8054820191506001900380600357505f5260205ff3"
SUMMER_SLOT_COUNT = 200


def call_data(signature: str, *arguments: Json) -> str:
    """Encodes a call of a Solidity function."""
    types = signature[signature.index("(") + 1 : -1].split(",")
    return "0x" + (keccak(text=signature)[:4] + encode(types, arguments)).hex()


def published(path: str) -> str:
    """Returns the creation code of an artifact."""
    return json.loads((PACKAGES / path).read_text())["bytecode"].removeprefix("0x")


def compile_trader() -> str:
    """Returns the creation code of Trader.sol."""
    request = {
        "language": "Solidity",
        "sources": {"Trader.sol": {"content": (HERE / "Trader.sol").read_text()}},
        "settings": {"evmVersion": "cancun", "outputSelection": {"*": {"Trader": ["evm.bytecode.object"]}}},
    }
    output = subprocess.check_output([HERE / "../solc", "--standard-json"], input=json.dumps(request), text=True)
    return json.loads(output)["contracts"]["Trader.sol"]["Trader"]["evm"]["bytecode"]["object"]


def send(node: Node, transaction: Json) -> Json:
    """Sends a transaction, and returns its receipt."""
    sent = node.call("eth_sendTransaction", {"from": SENDER, "gas": hex(12_000_000), **transaction})
    until("a receipt", lambda: node.call("eth_getTransactionReceipt", sent) is not None, seconds=30, interval=0.002)
    return node.call("eth_getTransactionReceipt", sent)


class Markets:
    """A V2 pair and three V3 pools of two tokens, with liquidity in several ranges."""

    def __init__(self, node: Node) -> None:
        self.node = node
        self.trader = self.deploy(compile_trader())
        tokens = [self.deploy(published("v2-core/build/ERC20.json") + f"{10**30:064x}") for _ in range(2)]
        for token in tokens:
            self.write(token, "transfer(address,uint256)", self.trader, 10**30)
        factory = self.deploy(published("v2-core/build/UniswapV2Factory.json") + "00" * 32)
        self.pair = self.create(factory, "createPair(address,address)", *tokens)
        self.write(self.trader, "provideV2(address,uint256)", self.pair, 10_000 * ETHER)
        factory = self.deploy(published("v3-core/artifacts/contracts/UniswapV3Factory.sol/UniswapV3Factory.json"))
        self.write(factory, "enableFeeAmount(uint24,int24)", 100, 1)
        self.pools = [self.create(factory, "createPool(address,address,uint24)", *tokens, fee) for fee in TICK_SPACINGS]
        for pool, spacing in zip(self.pools, TICK_SPACINGS.values(), strict=True):
            self.write(pool, "initialize(uint160)", 2**96)
            for width in (2, 10, 50, 2_000):
                ticks = (-width * spacing, width * spacing)
                self.write(self.trader, "provideV3(address,int24,int24,uint128)", pool, *ticks, 100_000 * ETHER)
        node.call("anvil_setCode", SUMMER, SUMMER_CODE)
        for slot in range(1, SUMMER_SLOT_COUNT + 1):
            node.call("anvil_setStorageAt", SUMMER, hex(slot), f"0x{slot:064x}")
        node.call("evm_mine")

    def deploy(self, code: str) -> str:
        """Returns the address of a new contract."""
        return self.succeed({"data": "0x" + code})["contractAddress"]

    def write(self, contract: str, signature: str, *arguments: Json) -> None:
        """Calls a function in a transaction."""
        self.succeed({"to": contract, "data": call_data(signature, *arguments)})

    def create(self, factory: str, signature: str, *arguments: Json) -> str:
        """Calls a factory's function, and returns the address that it has created."""
        transaction = {"to": factory, "data": call_data(signature, *arguments)}
        created = self.node.call("eth_call", transaction, "latest")
        self.succeed(transaction)
        return "0x" + created[-40:]

    def succeed(self, transaction: Json) -> Json:
        """Returns the receipt of a transaction that must succeed."""
        receipt = send(self.node, transaction)
        if receipt["status"] != "0x1":
            raise RuntimeError(f"the setup has failed: {receipt}")
        return receipt

    def swap_v3(self, pool: str, sells_first_token: bool, amount: int) -> Json:
        """Returns a swap in a V3 pool."""
        data = call_data("swapV3(address,bool,int256)", pool, sells_first_token, amount)
        return {"from": SENDER, "to": self.trader, "data": data}

    def sum_slots(self, count: int) -> Json:
        """Returns a call that reads `count` independent slots."""
        return {"from": SENDER, "to": SUMMER, "data": f"0x{count:064x}"}

    def draw(self, random: Random) -> Json:
        """Returns a random swap or read."""
        amount, kind = random.choice([1, 100, 2_000]) * ETHER, random.randrange(5)
        if kind == 0:
            return self.sum_slots(random.choice([1, 30, SUMMER_SLOT_COUNT]))
        if kind == 1:
            return {"from": SENDER, "to": self.trader, "data": call_data("swapV2(address,uint256)", self.pair, amount)}
        return self.swap_v3(random.choice(self.pools), random.random() < 0.5, amount)
