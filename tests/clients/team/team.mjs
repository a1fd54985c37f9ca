// A team's first day on the devnet of docs/operate/shared-devnet.md, with forge, cast and a real browser.
// Usage: team.mjs BLOCKRAFT MANUAL DATADIR PORT. Environment: CHROMIUM; SCREENSHOTS names a folder for pictures of the page.
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { readFileSync } from "node:fs";
import { Wallet, getCreateAddress, parseEther } from "ethers";
import { checkWidths, withBrowser } from "./browser.mjs";
import { call, until, withNode } from "./node.mjs";

const [binary, manual, datadir, port] = process.argv.slice(2);
const KEY = "the-key-of-the-team";
const MARKUP = "<img src=x onerror=alert(1)>\u001b[2J\u202e";
const url = `http://127.0.0.1:${port}`;
const [owner, guest] = [Wallet.createRandom(), Wallet.createRandom()];
const proxy = getCreateAddress({ from: owner.address, nonce: 1 });
const run = (program, ...flags) => execFileSync(program, flags, { encoding: "utf8", stdio: "pipe", timeout: 120_000 });
const balance = async (address) => BigInt(await call(url, "eth_getBalance", address, "latest"));

/** Returns the manual's command, with the test's own directory and ports, on loopback. */
function manualCommand() {
  const commands = [...readFileSync(manual, "utf8").replaceAll("\\\n", "").matchAll(/blockraft (devnet --datadir (?!.*--restore).*)/g)].map(([, line]) => line);
  assert.deepEqual(commands, [commands[0], commands[0]], "the unit runs the same command as the shell");
  const flags = commands[0].split(/ +/);
  for (const [flag, value] of [["--datadir", datadir], ["--host", "127.0.0.1"], ["--cluster-port", port]]) flags[flags.indexOf(flag) + 1] = value;
  return [...flags, "--port", Number(port) + 1, "-o", "json"];
}

function sendAsGuest(...flags) {
  return JSON.parse(run("cast", "send", proxy, ...flags, "--json", "--private-key", guest.privateKey, "--rpc-url", url)).transactionHash;
}

async function fund(page, address, key, expected) {
  await page.getByLabel("Address to fund").fill(address);
  await page.getByLabel("Test key").fill(key);
  await page.getByRole("button", { name: "Fund" }).click();
  await page.getByText(expected).waitFor();
}

async function deploy() {
  console.log("team: forge deploys behind a proxy, and sends the artifacts");
  run("forge", "script", "script/Deploy.s.sol", "--broadcast", "--private-key", owner.privateKey, "--rpc-url", url);
  assert.throws(() => run(binary, "artifacts", "out", "--rpc", url), /test key/);
  assert.match(run(binary, "artifacts", "out", "--rpc", `${url}/${KEY}`), /sent the names/);
  assert.match(run(binary, "artifacts", "out", "--rpc", `${url}/${KEY}`), /already has/);
  for (const name of [MARKUP, "\u0007", "a".repeat(1 << 20)]) {
    for (const artifact of [{ name, abi: [] }, { name: "A", abi: [{ type: "error", name, inputs: [] }] }]) {
      await assert.rejects(call(`${url}/${KEY}`, "blockraft_uploadArtifacts", [artifact]), /is not valid/);
    }
  }
}

async function useFaucet(page) {
  console.log("team: a guest gets ether");
  await fund(page, guest.address, "another-key", "The test key is wrong.");
  await fund(page, proxy, "", "is a contract");
  await fund(page, owner.address, "", "already has the faucet's 100 ETH or more");
  const before = Number(await call(url, "eth_blockNumber"));
  await fund(page, guest.address, "", `The faucet raised the balance of ${guest.address} to 100 ETH.`);
  assert.equal(await balance(guest.address), parseEther("100"));
  assert.ok(Number(await call(url, "eth_blockNumber")) > before, "funds come with a block");
  await fund(page, guest.address, KEY, "Added 100 ETH");
  assert.equal(await balance(guest.address), parseEther("200"));
}

async function checkNames(page, { deposit, withdrawal }) {
  const error = `InsufficientDeposit(owner: ${guest.address}, requested: 9, available: 5)`;
  await page.goto(`${url}/#/tx/${withdrawal}`);
  await page.getByText(`failed: ${error.replace(guest.address, guest.address.toLowerCase())}`).waitFor();
  assert.match(await page.textContent("dialog"), /CallsCALL 0x\S+ VaultProxy withdraw\(amount 9\).*DELEGATECALL 0x\S+ Vault withdraw/);
  await checkWidths(page, "failure");

  await page.goto(`${url}/#/tx/${deposit}`);
  await page.getByText("Deposited").waitFor();
  assert.match(await page.textContent("dialog"), /→ \(total 5\).*Deposited\(amount 5, owner 0x\S+, note "<img src=x onerror=alert\(1\)>\\u001b\[2J\\u202e"\)/);
  assert.equal(await page.locator("img").count(), 0);
  await checkWidths(page, "event");

  await page.getByRole("button", { name: "Close" }).click();
  await page.locator("#transactions tr", { hasText: /failed withdraw.*VaultProxy/ }).waitFor();
  await checkWidths(page, "latest");
  return error;
}

const secrets = { BLOCKRAFT_MNEMONIC: owner.mnemonic.phrase, BLOCKRAFT_TEST_KEY: KEY };

await withBrowser(async (openPage) => {
  const sent = await withNode(binary, manualCommand(), secrets, async (output) => {
    const { hasTestKey, nodes, leader } = output.banner;
    assert.ok(hasTestKey && !output.stdout.includes(KEY));
    const { timestamp } = await call(url, "eth_getBlockByNumber", "0x0", false);
    assert.ok(Math.abs(Date.now() / 1000 - Number(timestamp)) < 600, "the chain starts now");
    await deploy();
    const page = await openPage(url);
    await useFaucet(page);
    const deposit = sendAsGuest("deposit(string)", MARKUP, "--value", "5");
    const withdrawal = sendAsGuest("withdraw(uint256)", "9", "--gas-limit", "100000");
    const error = await checkNames(page, { deposit, withdrawal });
    assert.ok(run(binary, "tx", withdrawal, "--rpc", url).includes(`It failed: execution reverted: ${error}`));
    assert.ok(run(binary, "tx", deposit, "--rpc", url).includes("emit Deposited(amount: 5"));

    console.log("team: a killed member returns by itself");
    const { pid, rpc } = nodes.find(({ id }) => id === leader);
    process.kill(pid, "SIGKILL");
    await until("the report of the exit", () => output.stderr.includes(`node ${leader} stopped`));
    await until("the member's return", async () => (await fetch(`${rpc}/readyz`)).ok);
    const { contracts } = await call(rpc, "blockraft_contractNames", [proxy], []);
    assert.deepEqual(contracts, { [proxy.toLowerCase()]: "VaultProxy" });
    await assert.rejects(call(rpc, "anvil_reset"), /test key/);
    await page.close();
    await checkNames(await openPage(url), { deposit, withdrawal });
    return { deposit, withdrawal, instanceId: (await call(url, "hardhat_metadata")).instanceId };
  });

  console.log("team: names, transactions and the instance id survive a restart");
  await withNode(binary, manualCommand(), secrets, async () => {
    await checkNames(await openPage(url), sent);
    assert.equal((await call(url, "hardhat_metadata")).instanceId, sent.instanceId);
    await call(`${url}/${KEY}`, "anvil_reset");
    assert.notEqual((await call(url, "hardhat_metadata")).instanceId, sent.instanceId);
  });
});
