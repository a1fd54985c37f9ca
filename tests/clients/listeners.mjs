// ethers, viem and web3.py listen at the cluster address with their default settings, over HTTP and WebSocket, while each member of
// a devnet in turn is killed, restarted and paused. Each listener must get each event once and in order, and no request may fail.
// Usage: listeners.mjs BLOCKRAFT BANNER-JSON PYTHON.
import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { readFileSync } from "node:fs";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import { Contract, JsonRpcProvider, WebSocketProvider } from "ethers";
import { createPublicClient, http, parseAbi, toEventSelector, toHex, webSocket } from "viem";
import { privateKeyToAccount } from "viem/accounts";

const [binary, banner, python] = process.argv.slice(2);
const { rpc, nodes, chainId, accounts } = JSON.parse(readFileSync(banner, "utf8"));
const ws = rpc.replace("http", "ws");
const EVENT = "event Counted(uint256 number)";
const ADDRESS = "0x1111111111111111111111111111111111111111";
// The contract emits the event with its calldata.
const CODE = `0x365f5f377f${toEventSelector(EVENT).slice(2)}365fa1`;
// Longer than the cluster address waits for a member that hangs.
const PAUSE_MS = 2500;
const children = [];
const failures = [];
const fail = (error) => failures.push(error);
process.on("exit", () => children.forEach((child) => child.kill("SIGKILL")));

function start(program, args, stdio) {
  children.push(spawn(program, args, { stdio }));
  return children.at(-1);
}

/** Starts a member again. If it exits, the test fails with the member's log. */
function restartMember({ id, datadir }) {
  const child = start(binary, ["node", "--config", `${datadir}/node.toml`], ["ignore", "ignore", "pipe"]);
  let log = "";
  child.stderr.on("data", (text) => (log += text));
  return child.on("close", (code, signal) => assert.fail(`member ${id} exited with ${signal ?? code}:\n${log}`));
}

async function until(what, condition) {
  const deadline = Date.now() + 60_000;
  while (!(await condition())) {
    assert.deepEqual(failures, []);
    assert.ok(Date.now() < deadline, `timed out: ${what}`);
    await sleep(50);
  }
}

const ready = (url) => until(`${url} is ready`, () => fetch(`${url}/readyz`).then((response) => response.ok, () => false));

// These two do not retry, so that a failed request is noticed.
const senders = [http(rpc, { retryCount: 0 }), webSocket(ws, { retryCount: 0 })].map((transport) => createPublicClient({ transport }));
await senders[0].request({ method: "anvil_setCode", params: [ADDRESS, CODE] });

/** The numbers that each listener has received. */
const received = new Map();
const listener = (name) => received.set(name, []).get(name);
for (const [scheme, provider] of [["HTTP", new JsonRpcProvider(rpc)], ["WebSocket", new WebSocketProvider(ws)]]) {
  const numbers = listener(`ethers over ${scheme}`);
  await provider.on("debug", ({ action, result, error }) => {
    if (action === "receiveRpcError") fail(error);
    if (action === "receiveRpcResult") result.filter((response) => response.error).forEach(fail);
  });
  // ethers throws if an event arrives before the response to its first `eth_chainId`.
  await provider.getNetwork();
  await new Contract(ADDRESS, [EVENT], provider).on("Counted", (number) => numbers.push(Number(number)));
}
for (const [scheme, transport] of [["HTTP", http(rpc)], ["WebSocket", webSocket(ws)]]) {
  const numbers = listener(`viem over ${scheme}`);
  const onLogs = (logs) => numbers.push(...logs.map((log) => Number(log.args.number)));
  createPublicClient({ transport }).watchContractEvent({ address: ADDRESS, abi: parseAbi([EVENT]), onLogs, onError: fail });
}
for (const [scheme, url] of [["HTTP", rpc], ["WebSocket", ws]]) {
  const numbers = listener(`web3.py over ${scheme}`);
  const child = start(python, ["web3py/listener.py", url, ADDRESS], ["ignore", "pipe", "inherit"]);
  child.on("exit", (code) => fail(`web3.py over ${scheme} exited with ${code}`));
  createInterface({ input: child.stdout }).on("line", (line) => numbers.push(Number(line)));
}

// Events are numbered from 1, and continue until the end: ethers polls its filter only after a new block.
let sentCount = 0;
async function keepSending() {
  const account = privateKeyToAccount(accounts[0].privateKey);
  for (let nonce = 0; ; nonce += 1) {
    const fees = { gas: 50_000n, maxFeePerGas: 10n ** 11n, maxPriorityFeePerGas: 10n ** 9n };
    const data = toHex(nonce + 1, { size: 32 });
    const serializedTransaction = await account.signTransaction({ chainId: Number(chainId), to: ADDRESS, nonce, data, ...fees });
    await senders[nonce % 2].sendRawTransaction({ serializedTransaction });
    sentCount += 1;
    await sleep(100);
  }
}
keepSending().catch(fail);

async function moreEvents() {
  const target = sentCount + 3;
  await until("transactions are accepted", () => sentCount >= target);
}

for (const [name, numbers] of received) await until(`${name} listens`, () => numbers.length > 0);
for (const node of nodes) {
  process.kill(node.pid, "SIGKILL");
  await moreEvents();
  node.pid = restartMember(node).pid;
  await ready(node.rpc);
  await moreEvents();
}
for (const node of nodes) {
  process.kill(node.pid, "SIGSTOP");
  await Promise.all([sleep(PAUSE_MS), moreEvents()]);
  process.kill(node.pid, "SIGCONT");
  await moreEvents();
  await ready(node.rpc);
}

const last = sentCount;
for (const [name, numbers] of received) {
  await until(`${name} has all events`, () => numbers.includes(last));
  assert.deepEqual(numbers, numbers.map((_, index) => numbers[0] + index), name);
}
assert.deepEqual(failures, []);
console.log(`listeners: ${received.size} listeners got each event up to ${last} once`);
process.exit(0);
