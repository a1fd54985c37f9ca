"""Random steps of a test suite. A step is a list of calls; it is plain data, so a sequence can be printed and shrunk."""

from collections.abc import Callable
from random import Random

from nodes import Json

Call = tuple[str, list[Json]]
Step = list[Call]

GWEI = 10**9
START_TIME = 1_700_000_000
# Every move of the clock is a multiple of this, and far longer than a sequence takes.
TIME_STEP = 1000
SIGNERS = [
    "0xf39fd6e51aad88f6f4ce6ab8827279cfffb92266",
    "0x70997970c51812dc3a010c7d01b50e0d17dc79c8",
    "0x3c44cdddb6a900fa2b585dd299e03d12fa4293bc",
]
SCENARIOS = ("large state", "first block", "fork")
LARGE_ACCOUNT_COUNT = 2000
# Stands for the URL of the node that the pair forks.
UPSTREAM = "UPSTREAM"
STRANGERS = ["0x" + "a1" * 20, "0x" + "a2" * 20]


def word(number: int) -> str:
    """Returns 32 bytes without a prefix."""
    return f"{number:064x}"


def reverting(output: str) -> str:
    """Returns code that reverts with these bytes."""
    return f"60{len(output) // 2:02x}600c60003960{len(output) // 2:02x}6000fd{output}"


# Stores its input in slot 0, and logs it as a topic.
LOGGER = "6000358060005560006000a100"
CODES = [
    LOGGER,
    # Calls the logger, and fails if that fails.
    f"6000600060006000600073{'c0' * 20}5af1602557fe5b00",
    # Returns chain id, gas limit and coinbase.
    "46600052456020524160405260606000f3",
    reverting(""),
    reverting("08c379a0" + word(32) + word(2) + b"no".hex().ljust(64, "0")),
    reverting("4e487b71" + word(0x12)),
    reverting("deadbeef" + word(2**255)),
    "fe",
    "600056",
]
CONTRACTS = ["0x" + f"{0xC0 + index:02x}" * 20 for index in range(len(CODES))]
ACCOUNTS = SIGNERS + STRANGERS + CONTRACTS[:2]
SETUP: Step = [("anvil_setCode", [address, "0x" + code]) for address, code in zip(CONTRACTS, CODES, strict=True)]
# Whom the signature r = s = 1 of the one authorization names. anvil refunds gas as if it existed, so it does.
AUTHORITY = "0x77babee0a3ab0c5a449ed53039836eb3de1e5f4d"
SETUP += [("anvil_setBalance", [address, hex(10**20)]) for address in (STRANGERS[0], AUTHORITY)]
DROP_ALL: Call = ("anvil_dropAllTransactions", [])
MINE: Call = ("evm_mine", [])


def late(kind: str, value: Json = 0) -> Json:
    """Returns a value that is known only when the step runs: see `Pair.resolve`."""
    return {"$": kind, "value": value}


def flags(rng: Random) -> list[str]:
    """Returns the flags of both nodes."""
    choices = [
        ["--no-mining"],
        ["--auto-impersonate"],
        ["--order", "fifo"],
        ["--base-fee", rng.choice(["0", "1000"])],
        [rng.choice(["--gas-limit", "--block-gas-limit"]), "60000000"],
        [rng.choice(["--chain-id", "--chain"]), rng.choice(["5", "sepolia"])],
        ["--hardfork", rng.choice(["shanghai", "cancun", "prague"])],
        ["--slots-in-an-epoch", "2"],
        ["--balance", "50"],
        ["--code-size-limit", "100"],
    ]
    return ["--timestamp", str(START_TIME), *(flag for choice in choices if rng.random() < 0.2 for flag in choice)]


def spelled(rng: Random, name: str, other: str = "hardhat") -> str:
    """Returns one of a method's two names."""
    return f"{rng.choice(['anvil', other])}_{name}"


def number(rng: Random, value: int) -> Json:
    """Returns a number in one of its forms."""
    return rng.choice([value, hex(value), str(value)])


def request(rng: Random) -> Json:
    """Returns a transaction as clients ask for it: of any type, and now and then one that is refused."""
    sender = rng.choice(SIGNERS * 3 + STRANGERS)
    tx: Json = {"from": sender, "to": rng.choice(ACCOUNTS + CONTRACTS + CONTRACTS[:2] * 4)}
    extras: list[tuple[float, Json]] = [
        (0.5, {rng.choice(["data", "input"]): "0x" + word(rng.randrange(3))}),
        (0.3, {"value": hex(rng.choice([1, GWEI, 10**30]))}),
        (0.3, {"gas": hex(rng.choice([20_000, 100_000, 100_000, 500_000, 10**8]))}),
        (0.3, {"nonce": late("nonce", [sender, rng.choice([-1, -1, 0, 1, 2])])}),
    ]
    for chance, fields in extras:
        tx |= fields if rng.random() < chance else {}
    if rng.random() < 0.1:
        size = rng.choice([10, 200])
        tx = {"from": sender, "data": f"0x60{size:02x}6000f3"}
    price = hex(rng.choice([3, 4, 5]) * GWEI)
    access_list = [{"address": CONTRACTS[0], "storageKeys": ["0x" + word(0)]}]
    delegation = {"chainId": "0x0", "address": CONTRACTS[0], "nonce": "0x0", "yParity": "0x0", "r": "0x1", "s": "0x1"}
    fees: list[Json] = [
        {},
        {},
        {"gasPrice": price},
        {"gasPrice": price, "accessList": access_list},
        {"maxFeePerGas": price},
        {"maxFeePerGas": price, "maxPriorityFeePerGas": hex(rng.choice([0, 1, 2 * GWEI]))},
        {"maxFeePerGas": price, "maxPriorityFeePerGas": hex(6 * GWEI), "gas": "0x20000"},
        {"authorizationList": [delegation], "gas": "0x20000"} if "to" in tx else {},
    ]
    return tx | rng.choice(fees)


def send(rng: Random) -> Step:
    """Sends a transaction in one of the ways, or one that was sent before."""
    signed: Step = [("eth_signTransaction", [request(rng) | {"from": rng.choice(SIGNERS)}])]
    ways: list[Step] = [
        [("eth_sendTransaction", [request(rng)])],
        [("eth_sendTransaction", [request(rng)])],
        [("eth_sendUnsignedTransaction", [request(rng) | {"from": STRANGERS[0]}])],
        [*signed, ("eth_sendRawTransaction", [late("raw")])],
    ]
    again: Step = [("eth_sendRawTransaction", [late("raw", rng.randrange(3))])]
    return again if rng.random() < 0.05 else rng.choice(ways)


def edit(rng: Random) -> Step:
    """Changes an account."""
    address = rng.choice(ACCOUNTS)
    ways: list[Step] = [
        [(spelled(rng, "setBalance"), [address, hex(rng.randrange(10**20, 10**21))])],
        [(spelled(rng, "addBalance"), [address, number(rng, rng.randrange(1000))])],
        [DROP_ALL, (spelled(rng, "setNonce"), [address, late("nonce", [address, rng.randrange(3)])])],
        [(spelled(rng, "setCode"), [STRANGERS[1], "0x" + rng.choice(["", LOGGER])])],
        [(spelled(rng, "setStorageAt"), [CONTRACTS[0], number(rng, rng.choice([0, 10])), "0x" + word(rng.randrange(3))])],
        [(spelled(rng, rng.choice(["impersonateAccount", "stopImpersonatingAccount"])), [rng.choice(STRANGERS)])],
        [(spelled(rng, "autoImpersonateAccount"), [rng.random() < 0.5])],
    ]
    return rng.choice(ways)


def mine(rng: Random) -> Step:
    """Makes blocks, or changes how they are made."""
    blocks, seconds = number(rng, rng.randrange(4)), TIME_STEP * rng.randrange(1, 4)
    time = late("time", seconds)
    ways: list[Step] = [
        [MINE],
        [("evm_mine", [rng.choice([time, {"timestamp": None, "blocks": 2}, {"timestamp": time}])])],
        [(spelled(rng, "mine"), rng.choice([[], [blocks], [blocks, number(rng, seconds)]]))],
        [DROP_ALL, (spelled(rng, "setAutomine", "evm"), [rng.random() < 0.5])],
        [(spelled(rng, "setIntervalMining", "evm"), [rng.choice([0, 5000])])],
        [DROP_ALL, (spelled(rng, "setNextBlockBaseFeePerGas"), [number(rng, rng.choice([0, 9, GWEI]))])],
        [(spelled(rng, "setCoinbase"), [rng.choice(STRANGERS)]), MINE],
        [DROP_ALL, (spelled(rng, "setBlockGasLimit", "evm"), [number(rng, rng.choice([10**7, 4 * 10**7]))]), MINE],
        [(spelled(rng, "dropTransaction"), [late("transaction")]), DROP_ALL],
        [("anvil_removePoolTransactions", [rng.choice(SIGNERS)])],
    ]
    return rng.choice(ways)


def move_time(rng: Random) -> Step:
    """Moves the clock, or the time of blocks."""
    seconds = TIME_STEP * rng.randrange(1, 4)
    either = late("time", rng.choice([seconds, -seconds]))
    ways: list[Step] = [
        [(spelled(rng, "increaseTime", "evm"), [number(rng, seconds)])],
        [(spelled(rng, "setNextBlockTimestamp", "evm"), [either]), MINE],
        [(spelled(rng, "setTime", "evm"), [either])],
        [("anvil_setBlockTimestampInterval", [seconds]), MINE, MINE, ("anvil_removeBlockTimestampInterval", []), ALIGN],
    ]
    return rng.choice(ways)


# Sets what the two programs restore in different ways.
ALIGN: Call = ("align", [])


def go_back(rng: Random) -> Step:
    """Takes a snapshot, or unwinds blocks."""
    pairs = [[{"from": SIGNERS[0], "to": CONTRACTS[0], "gas": "0x20000", "gasPrice": hex(5 * GWEI)}, 0]]
    same_fee: Call = ("anvil_setNextBlockBaseFeePerGas", [late("base fee")])
    ways: list[Step] = [
        [DROP_ALL, (spelled(rng, "snapshot", "evm"), [])],
        [DROP_ALL, (spelled(rng, "snapshot", "evm"), [])],
        [DROP_ALL, (spelled(rng, "revert", "evm"), [late("snapshot")]), ALIGN],
        [DROP_ALL, (spelled(rng, "revert", "evm"), [late("snapshot")]), ALIGN],
        [DROP_ALL, MINE, MINE, ("anvil_rollback", rng.choice([[None], [1], [2]])), ALIGN],
        [DROP_ALL, MINE, MINE, same_fee, ("anvil_reorg", [1, rng.choice([[], pairs])]), ALIGN],
    ]
    reset: Step = [(spelled(rng, "reset"), []), ALIGN, *SETUP]
    return reset if rng.random() < 0.1 else rng.choice(ways)


def look(rng: Random) -> Step:
    """Reads something."""
    address, block = rng.choice(ACCOUNTS), late("block", rng.choice([0, 0, -1, -2, 5]))
    tag = rng.choice([block, "latest", "safe", "finalized"])
    state = rng.choice(["latest", "pending", late("block", 5)])
    tx = late("transaction", rng.randrange(3))
    logs = {"fromBlock": rng.choice(["0x0", block]), "toBlock": rng.choice(["latest", late("block", 100)])}
    logs |= rng.choice([{}, {"address": CONTRACTS[0]}, {"topics": ["0x" + word(1)]}])
    call = {key: value for key, value in request(rng).items() if key not in ("nonce", "authorizationList")}
    plain = [
        *("eth_gasPrice", "eth_maxPriorityFeePerGas", "eth_blockNumber", "eth_chainId", "eth_networkId", "net_version"),
        *("eth_coinbase", "eth_hashrate", "eth_protocolVersion", "eth_syncing", "txpool_status", "txpool_content"),
        *("txpool_inspect", "anvil_getAutomine", "anvil_getIntervalMining", "anvil_nodeInfo", "anvil_getGenesisTime"),
    ]
    calls: list[Call] = [
        *[(rng.choice(plain), [])] * 4,
        (rng.choice(["eth_getBalance", "eth_getTransactionCount", "eth_getCode"]), [address, state]),
        ("eth_getStorageAt", [CONTRACTS[0], rng.choice(["0x0", "0xa"]), state]),
        ("eth_getBlockByNumber", [tag, rng.random() < 0.5]),
        ("eth_getTransactionByHash", [tx]),
        ("eth_getTransactionReceipt", [tx]),
        ("eth_getLogs", [logs]),
        ("eth_call", [call, "latest"]),
        ("eth_estimateGas", [call]),
        ("eth_fillTransaction", [call]),
        ("eth_sign", [rng.choice(SIGNERS + STRANGERS), "0x1234"]),
        ("anvil_getBlobsByTransactionHash", [tx]),
        ("eth_newFilter", [rng.choice([{}, {"fromBlock": "0x0"}])]),
        ("eth_newBlockFilter", []),
        *[("eth_getFilterChanges", [late("filter", rng.randrange(2))])] * 2,
    ]
    return [rng.choice(calls)]


def sequence(rng: Random, length: int) -> list[Step]:
    """Returns random steps."""
    kinds: list[Callable[[Random], Step]] = [send, edit, mine, move_time, go_back, look]
    return [kind(rng) for kind in rng.choices(kinds, [6, 2, 3, 1, 2, 10], k=length)]


def batch(rng: Random) -> Step:
    """Sends edits, blocks and reads as one batch."""
    calls: Step = []
    for _ in range(rng.randrange(2, 8)):
        address, slot = rng.choice(ACCOUNTS), hex(rng.choice([0, 10]))
        pairs: list[Step] = [
            [("anvil_setBalance", [address, hex(rng.randrange(10**20, 10**21))]), ("eth_getBalance", [address, "latest"])],
            [
                ("anvil_setStorageAt", [CONTRACTS[0], slot, "0x" + word(rng.randrange(3))]),
                ("eth_getStorageAt", [CONTRACTS[0], slot, "latest"]),
            ],
            [MINE, ("eth_blockNumber", [])],
            [(spelled(rng, "impersonateAccount"), [STRANGERS[1]]), ("eth_getCode", [address, "latest"])],
        ]
        calls += rng.choice(pairs)
    return [("batch", list(calls))]


def numbered(index: int) -> str:
    """Returns the address of an account of a large state."""
    return f"0x{0x10000 + index:040x}"


def large_state(account_count: int) -> Json:
    """Returns a saved state of contracts with one slot each."""
    account = {"nonce": 1, "balance": "0x1", "code": "0x" + LOGGER}
    storage = ({"storage": {"0x" + word(0): "0x" + word(index + 1)}} for index in range(account_count))
    accounts = {numbered(index): account | slots for index, slots in enumerate(storage)}
    return {"block": None, "best_block_number": None, "accounts": accounts}


def use_large_state(rng: Random) -> Step:
    """Changes one account of the large state, and reads it and another."""
    changed, other = (numbered(rng.randrange(LARGE_ACCOUNT_COUNT)) for _ in range(2))
    ways: list[Call] = [
        ("anvil_setStorageAt", [changed, "0x0", "0x" + word(rng.randrange(3))]),
        ("eth_sendTransaction", [{"from": SIGNERS[0], "to": changed, "data": "0x" + word(7)}]),
    ]
    return [rng.choice(ways), *(("eth_getStorageAt", [address, "0x0", "latest"]) for address in (changed, other))]


def scenario(rng: Random, name: str, length: int) -> tuple[list[str], list[Step]]:
    """Returns the flags and steps of one of `SCENARIOS`."""
    kinds: list[Callable[[Random], Step]] = [send, edit, mine, batch, look]
    weights, first = [6, 2, 2, 2, 10], []
    options = flags(rng)
    match name:
        case "large state":
            kinds, weights = [*kinds, go_back, use_large_state], [*weights, 1, 6]
            first = [[("anvil_loadState", [late("state", LARGE_ACCOUNT_COUNT)])]]
        case "first block":
            options += ["--number", str(rng.choice([100, 20_000_000]))]
        case "fork":
            options = ["--fork-url", UPSTREAM, "--no-storage-caching", "--hardfork", "prague"]
    return options, first + [kind(rng) for kind in rng.choices(kinds, weights, k=length)]
