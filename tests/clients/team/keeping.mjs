// A team brings anvil's state, deploys with forge, backs up across a revert, and restores a second devnet beside the first.
// Usage: keeping.mjs BLOCKRAFT FOLDER PORT, with anvil, cast and forge in PATH, and the environment of browser.mjs.
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { mkdirSync } from "node:fs";
import { Interface, Wallet, getCreateAddress } from "ethers";
import { checkWidths, withBrowser } from "./browser.mjs";
import { call, until, withNode } from "./node.mjs";

const [binary, folder] = process.argv.slice(2);
const port = Number(process.argv[4]);
const KEY = "the-key-of-the-team";
const HOLDER = `0x${"5e".repeat(20)}`;
/** Creation code that emits a log with the topic 7. */
const LOGGER = "0x60075f5fa1";
const [stateFile, backup] = [`${folder}/anvil.json`, `${folder}/backup`];
const [original, restored, anvil] = [0, 4, 8].map((offset) => `http://127.0.0.1:${port + offset}`);
const owner = Wallet.createRandom();
const coin = new Interface(["function transfer(address, uint256)", "function balanceOf(address)"]);
const created = (from, nonce) => getCreateAddress({ from, nonce }).toLowerCase();
const [gold, other] = [created(owner.address, 1), created(created(owner.address, 3), 1)];

const run = (program, ...flags) => execFileSync(program, flags, { encoding: "utf8", stdio: "pipe", timeout: 120_000 });
const signed = ["--private-key", owner.privateKey, "--rpc-url", original];
const transfer = (token, amount) => run("cast", "send", token, "transfer(address,uint256)", HOLDER, String(amount), ...signed);
const saveBackup = () => run(binary, "snapshot", "save", backup, "--incremental", "--datadir", `${folder}/original`);
const row = (page, text) => page.locator("dialog li", { hasText: text });

function withDevnet(name, url, flags, action) {
  const first = Number(new URL(url).port);
  const common = ["devnet", "--datadir", `${folder}/${name}`, "--cluster-port", first, "--port", first + 1, "--block-time", 0, "-o", "json"];
  return withNode(binary, [...common, ...flags], { BLOCKRAFT_TEST_KEY: KEY }, action);
}

async function search(page, text) {
  await page.keyboard.press("Escape");
  await page.waitForFunction(() => location.hash.length <= 1);
  await page.locator("#query").fill(text);
  await page.keyboard.press("Enter");
}

/** Writes the state file, and returns the logs in it. */
function useAnvil() {
  return withNode("anvil", ["--port", new URL(anvil).port, "--dump-state", stateFile], {}, async () => {
    const [from] = await call(anvil, "eth_accounts");
    for (const tx of [{ data: LOGGER }, { to: owner.address, value: "0xde0b6b3a7640000" }, { to: HOLDER, value: "0x4d" }]) {
      const hash = await call(anvil, "eth_sendTransaction", { from, ...tx });
      await until("anvil's receipt", () => call(anvil, "eth_getTransactionReceipt", hash));
    }
    return oldLogs(anvil);
  });
}

async function oldLogs(url) {
  const logs = await call(url, "eth_getLogs", { fromBlock: "0x0", toBlock: "0x3" });
  return logs.map(({ address, topics, data, blockNumber, transactionHash }) => ({ address, topics, data, blockNumber, transactionHash }));
}

async function checkState(url, logs) {
  assert.deepEqual(await oldLogs(url), logs);
  assert.equal(await call(url, "eth_getBalance", HOLDER, "latest"), "0x4d");
  const data = coin.encodeFunctionData("balanceOf", [HOLDER]);
  const balances = await Promise.all([gold, other].map((to) => call(url, "eth_call", { to, data }, "latest")));
  assert.deepEqual(balances.map(Number), [1250, 3]);
}

async function checkFirstScreen(page, url) {
  for (const name of ["Coin", "Coin proxy", "Mint"]) await page.locator("#transactions").getByRole("link", { name, exact: true }).waitFor();
  await until("the members' shares", async () => await oldLogs(url) && /(Node \d: \d+ %){3}/.test(await page.textContent("#shares")));
  await checkWidths(page, "creations", { fullPage: true });
}

async function checkAddressBook(page) {
  await page.getByRole("link", { name: "Contracts" }).click();
  await row(page, "Mint").waitFor();
  assert.deepEqual(await page.locator("dialog li strong").allTextContents(), ["Coin", "Coin proxy", "Coin proxy", "Mint"]);
  await checkWidths(page, "contracts");

  await search(page, "coin");
  await row(page, "Mint").waitFor({ state: "detached" });
  await row(page, `Coin proxy <img> ${other}`).waitFor();
  await row(page, "Coin proxy GOLD").getByRole("link", { name: gold }).click();
  await row(page, /Transfer\(from 0x\S+, to 0x5e5e…5e5e, value 1250\)/).waitFor();
  await checkWidths(page, "contract");

  await search(page, HOLDER);
  await row(page, "Received").first().waitFor();
  assert.deepEqual(await page.locator("dialog li strong").allTextContents(), ["0.03 <img>", "12.5 GOLD"]);
  assert.equal(await page.locator("img").count(), 0);
  await checkWidths(page, "holder");
}

async function checkFailures(page, nodes) {
  console.log("keeping: a failure without a hash is explained");
  let message;
  assert.throws(() => transfer(gold, 2_000_000), ({ stderr }) => /execution reverted/.test(message = stderr));
  await search(page, message);
  await page.getByText("TooFewCoins(wanted: 2000000, held: 998750)").waitFor();
  await checkWidths(page, "revert-data");

  const head = Number(await call(original, "eth_blockNumber"));
  for (const { id, rpc } of nodes) {
    await until(`the head on node ${id}`, async () => Number(await call(rpc, "eth_blockNumber")) >= head);
    const estimate = (amount) => call(rpc, "eth_estimateGas", { from: HOLDER, to: other, data: coin.encodeFunctionData("transfer", [gold, amount]) });
    await estimate(1);
    await assert.rejects(estimate(10 + id), /: execution reverted$/);
    await assert.rejects(call(rpc, "blockraft_failedEstimates"), /test key/);
  }

  await page.goto(`${original}/#/failures`);
  await page.getByText("Estimates are not public").waitFor();
  for (const [key, expected] of [["another-key", "The test key is wrong."], [KEY, "wanted: 2000000"]]) {
    await page.locator("dialog").getByLabel("Test key").fill(key);
    await page.keyboard.press("Enter");
    await page.getByText(expected).waitFor();
  }
  for (const { id } of nodes) await row(page, new RegExp(`Coin proxy transfer.*TooFewCoins.wanted: 1${id}, held: 3.*on node ${id}`)).waitFor();
  assert.equal(await page.locator("dialog li").count(), nodes.length + 1);
  await checkWidths(page, "estimates");
}

mkdirSync(folder);
const logs = await useAnvil();
assert.equal(logs.length, 1);
const seeding = ["--load-state", stateFile, "--chain-id", 7002, "--timestamp", "now"];
await withBrowser((openPage) => withDevnet("original", original, seeding, async ({ banner }) => {
  console.log("keeping: forge deploys on anvil's state; backup, revert, backup");
  run("forge", "script", "script/Coins.s.sol", "--broadcast", ...signed);
  assert.match(run(binary, "artifacts", ".", "--rpc", `${original}/${KEY}`), /\(4 with an address/);
  transfer(gold, 1250);
  const snapshot = await call(`${original}/${KEY}`, "evm_snapshot");
  transfer(gold, 1);
  saveBackup();
  assert.equal(await call(`${original}/${KEY}`, "evm_revert", snapshot), true);
  transfer(other, 3);
  saveBackup();

  console.log("keeping: the backup starts a second devnet");
  await withDevnet("restored", restored, ["--restore", backup], async (second) => {
    assert.equal(second.banner.nodes.length, banner.nodes.length);
    for (const url of [original, restored]) {
      await checkState(url, logs);
      const page = await openPage(url);
      await checkFirstScreen(page, url);
      await checkAddressBook(page);
      await page.close();
    }
  });
  await checkFailures(await openPage(original), banner.nodes);
}));
