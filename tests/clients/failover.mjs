// Real clients with their default settings, while each member of a devnet is killed and restarted in turn: forge, ethers, viem and
// the example dApp at the cluster address, and the two listeners behind the shipped HAProxy configuration.
// Usage: failover.mjs BLOCKRAFT BANNER-JSON HAPROXY-CONFIG FREE-PORT. Environment: CHROMIUM; forge and haproxy are in PATH.
import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { readFileSync, writeFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { Contract, JsonRpcProvider, getCreateAddress } from "ethers";
import { chromium } from "playwright-core";
import { createPublicClient, http, parseAbi } from "viem";
import { serveDapp } from "./dapp-server.mjs";

const [binary, banner, config, port] = process.argv.slice(2);
const { rpc, nodes, accounts: [sender] } = JSON.parse(readFileSync(banner, "utf8"));
const TRANSACTIONS = 200;
const EVENT = "event Incremented(uint256 number)";
const address = getCreateAddress({ from: sender.address, nonce: 0 });
const [children, failures] = [[], []];
process.on("exit", () => children.forEach((child) => child.kill("SIGKILL")));

function start(program, args, options) {
  children.push(spawn(program, args, { stdio: "ignore", ...options }));
  return children.at(-1);
}

async function until(what, condition) {
  const deadline = Date.now() + 120_000;
  while (!(await condition())) {
    assert.deepEqual(failures, []);
    assert.ok(Date.now() < deadline, `timed out: ${what}`);
    await sleep(50);
  }
}

const ready = (url) => until(`${url} is ready`, () => fetch(`${url}/readyz`).then((response) => response.ok, () => false));

/** Starts both listeners, waits for their filters, and returns the numbers that each receives. */
async function listen(url) {
  const seen = { ethers: new Set(), viem: new Set() };
  const polling = new Set();
  // HAProxy promises only that no event is missed.
  const fail = (error) => url === rpc && failures.push(error);
  const provider = new JsonRpcProvider(url);
  await provider.on("debug", ({ action, payload, result, error }) => {
    if (JSON.stringify(payload ?? "").includes("eth_getFilterChanges")) polling.add("ethers");
    if (action === "receiveRpcError") fail(error);
    if (action === "receiveRpcResult") result.filter((response) => response.error).forEach(fail);
  });
  await new Contract(address, [EVENT], provider).on("Incremented", (number) => seen.ethers.add(number));
  const onFetchResponse = (response) => void (response.ok ? polling.add("viem") : fail(response.status));
  createPublicClient({ transport: http(url, { onFetchResponse }) }).watchContractEvent({
    address,
    abi: parseAbi([EVENT]),
    onLogs: (logs) => logs.forEach((log) => seen.viem.add(log.args.number)),
    onError: fail,
  });
  await until("the filters exist", () => polling.size === 2);
  return Object.entries(seen).map(([name, numbers]) => ({ name: `${name} at ${url}`, numbers }));
}

const members = (_, last) => new URL(nodes[last - 5].rpc).host;
writeFileSync("haproxy.cfg", readFileSync(config, "utf8").replace(":9545", `:${port}`).replaceAll(/127\.0\.0\.1:854([567])/g, members));
start("haproxy", ["-db", "-n", "200", "-f", "haproxy.cfg"]);
await ready(`http://127.0.0.1:${port}`);
const listeners = (await Promise.all([rpc, `http://127.0.0.1:${port}`].map(listen))).flat();

const browser = await chromium.launch({ executablePath: process.env.CHROMIUM, args: ["--disable-gpu", "--disable-background-networking"] });
const page = await browser.newPage();
page.setDefaultTimeout(120_000);
page.on("pageerror", (error) => failures.push(error));
page.on("requestfailed", (request) => request.url().startsWith(rpc) && failures.push(request.failure()));
await page.goto(await serveDapp(rpc));
await page.waitForSelector("#increment:enabled");

const env = { ...process.env, TRANSACTIONS, PRIVATE_KEY: sender.privateKey };
const script = ["script", "script/Increment.s.sol", "--broadcast", "--slow", "--rpc-url", rpc];
const forge = start("forge", script, { cwd: "../examples/forge-script", env, stdio: ["ignore", "ignore", "inherit"] });
forge.on("exit", (code, signal) => code === 0 || failures.push(`forge exited with ${code ?? signal}`));
const reader = createPublicClient({ transport: http(rpc, { retryCount: 0, timeout: 60_000 }) });
const sent = () => reader.getTransactionCount({ address: sender.address });

for (const [index, node] of nodes.entries()) {
  await until("forge advances", async () => (await sent()) >= 10 + 40 * index);
  process.kill(node.pid, "SIGKILL");
  const killedAt = await sent();
  console.log(`failover: killed node ${node.id} after ${killedAt} transactions`);
  await until("forge continues", async () => (await sent()) >= Math.min(killedAt + 10, TRANSACTIONS));
  // Paused, forge has transactions left for the next member, however long the restart takes.
  forge.kill("SIGSTOP");
  await page.click("#increment");
  start(binary, ["node", "--config", `${node.datadir}/node.toml`]);
  await ready(node.rpc);
  await page.waitForSelector("#increment:enabled");
  assert.equal(await page.textContent("#error"), "");
  forge.kill("SIGCONT");
}
await until("forge ends", () => forge.exitCode === 0);
assert.equal(await sent(), TRANSACTIONS);

// ethers polls its filter only after a new block, and does not notice a block that arrives during a slow poll.
setInterval(() => reader.request({ method: "evm_mine" }).catch((error) => failures.push(error)), 1000);
for (const { name, numbers } of listeners) await until(`${name} has all events`, () => numbers.size === TRANSACTIONS - 1);
await until("the dApp has all events", async () => (await page.locator("#events li").count()) === nodes.length);
assert.deepEqual(failures, []);
await browser.close();
process.exit(0);
