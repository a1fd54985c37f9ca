// The live page in a real browser: it shows partitions and the paths of transactions, and keeps the text of users text; the leader
// is killed, and the page goes on at another member and shows the election with its gap, and the partitions at their new owners.
// Environment: RPC_URLS and PIDS (space separated, in one order), PRIVATE_KEY, CHROMIUM; PICTURE names a file for a screenshot.
import assert from "node:assert/strict";
import { JsonRpcProvider, Wallet, AbiCoder, keccak256, parseEther } from "ethers";
import { chromium } from "playwright-core";

const urls = process.env.RPC_URLS.split(" ");
const pids = process.env.PIDS.split(" ").map(Number);
const settings = { cacheTimeout: -1, pollingInterval: 50, staticNetwork: true };
const nodes = urls.map((url) => new JsonRpcProvider(url, undefined, settings));
const status = await nodes[0].send("blockraft_status", []);
const leader = status.members.findIndex((member) => member.id === status.leader);

const flags = ["--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking", "--disable-component-update", "--disable-sync"];
const browser = await chromium.launch({ executablePath: process.env.CHROMIUM, args: flags });
const page = await browser.newPage({ viewport: { width: 1280, height: 860 } });
const wrong = [];
page.on("pageerror", (error) => wrong.push(error.stack));
page.on("console", (message) => /Content.Security.Policy/i.test(message.text()) && wrong.push(message.text()));
const shows = (selector, pattern) =>
  page.waitForFunction(([selector, pattern]) => new RegExp(pattern).test(document.querySelector(selector)?.textContent ?? ""), [selector, pattern.source], { polling: 100 });
page.setDefaultTimeout(60_000);
await page.addInitScript(() => {
  window.EventSource = class extends EventSource {
    constructor(url) {
      super(url);
      window.lastEventSource = this;
    }
  };
});

try {
  console.log("page: the cluster");
  await page.goto(urls[leader]);
  await shows("#sentence", /All 3 members are in sync\. Node \d is the leader\./);
  assert.equal(await page.textContent("#rpc-url"), urls[leader]);

  await shows("#owners", /Node 1: 86 partitions 0x00–0x55Node 2: 85 partitions 0x56–0xaaNode 3: 85 partitions 0xab–0xff/);
  const colours = () => page.$$eval("#cells i", (cells) => cells.map((cell) => getComputedStyle(cell).backgroundColor));
  assert.deepEqual([(await colours()).length, new Set(await colours()).size], [256, 3]);

  console.log("page: transactions");
  const wallet = new Wallet(process.env.PRIVATE_KEY, nodes[leader]);
  const sent = await wallet.sendTransaction({ to: Wallet.createRandom().address, value: parseEther("1") });
  const { blockNumber } = await sent.wait(1, 20_000);
  await page.goto(`${urls[leader]}/#/block/${blockNumber}`);
  await shows("#details h1", new RegExp(`^Block ${blockNumber.toLocaleString("en-US")}$`));
  await page.click(`#details a[href="#/tx/${sent.hash}"]`);
  await shows("#details", /Resultsucceeded/);
  const partition = keccak256(wallet.address).slice(0, 4);
  await shows("#details", new RegExp(`Gatewaynode ${status.leader}Sender recovered bynode \\d.*log entry.*Partition${partition}, shard \\d`));
  await shows("#details", /Executed bynode \d.*State root0x.* in log entry [\d,]+, checked by \d of 3/);
  await shows("#details", /Its path.*received the request.*stored by a majority/);

  console.log("page: a view that is opened while another closes, or while the page reconnects");
  for (const [number, isClosing, isLost] of [[0, true, false], [1, false, true], [0, true, true]]) {
    await page.evaluate(([number, isClosing, isLost]) => {
      if (isClosing) document.querySelector("#details").close();
      if (isLost) window.lastEventSource.onerror();
      location.hash = `#/block/${number}`;
    }, [number, isClosing, isLost]);
    await shows("#details[open] h1", new RegExp(`^Block ${number}$`));
    assert.equal(await page.evaluate(() => location.hash), `#/block/${number}`);
  }

  console.log("page: text of users");
  // The contract reverts with whatever it is called with.
  const made = await (await wallet.sendTransaction({ data: "0x66365f5f37365ffd5f5260076019f3" })).wait(1, 20_000);
  const markup = '<img src=x onerror="document.title=1"><script>document.title=2</script>';
  const data = `0x08c379a0${AbiCoder.defaultAbiCoder().encode(["string"], [markup]).slice(2)}`;
  const failing = await wallet.sendTransaction({ to: made.contractAddress, data, gasLimit: 100_000 });
  await failing.wait(1, 20_000).catch(() => null);
  await page.keyboard.press("Escape");
  await page.keyboard.press("/");
  await page.keyboard.type(failing.hash);
  await page.keyboard.press("Enter");
  await page.waitForFunction((text) => document.querySelector("#details").textContent.includes(`failed: ${text}`), markup);
  assert.equal(await page.locator("#details img, #details script").count(), 0);
  assert.equal(await page.title(), "BlockRaFT");
  await page.keyboard.press("Escape");

  console.log("page: the first screen");
  await shows("#transactions tbody tr", new RegExp(`${failing.hash.slice(-4)}failed`));
  const top = (selector) => page.$eval(selector, (element) => element.getBoundingClientRect().top + scrollY);
  assert.ok(await top("#transactions tbody tr") < 400 && await top("#blocks tr") < 860);
  await page.goto(`${urls[leader]}/#/account/${wallet.address}`);
  await shows("#details tbody", new RegExp(`failed.*send ETH.*1 ETH${blockNumber.toLocaleString("en-US")}(now|\\d+ (s|min) ago)`));
  await page.keyboard.press("Escape");

  console.log("page: an unwind");
  const snapshot = await nodes[leader].send("evm_snapshot", []);
  const unwound = await (await wallet.sendTransaction({ to: wallet.address })).wait(1, 20_000);
  await nodes[leader].send("anvil_mine", ["0x190"]);
  const high = await nodes[leader].getBlockNumber();
  const listsBlock = (isAbove) => page.waitForFunction(([limit, isAbove]) =>
    (Number(document.querySelector("#blocks a")?.textContent.replaceAll(",", "")) >= limit) === isAbove, [high, isAbove]);
  await listsBlock(true);
  await page.click(`#transactions a[href="#/tx/${unwound.hash}"]`);
  await shows("#details", /Resultsucceeded/);
  await nodes[leader].send("evm_revert", [snapshot]);
  await listsBlock(false);
  await shows("#details h1", /Not found/);
  await shows("#transactions tbody tr", new RegExp(failing.hash.slice(-4)));
  await page.keyboard.press("Escape");

  console.log("page: the leader is killed");
  const mapTop = await top("#map");
  process.kill(pids[leader], "SIGKILL");
  await shows("#sentence", new RegExp(`Node ${status.leader} is unreachable\\. One more failure stops writes\\.`));
  await page.waitForSelector("#sentence.degraded");
  await page.waitForSelector("#link.degraded");
  assert.equal(await top("#map"), mapTop);
  await shows("#elections li[data-term]", new RegExp(`took over from node ${status.leader}.*no blocks for [\\d.]+ (ms|s)`));
  await shows(`#owners [data-node="${status.leader}"]`, /none/);
  await shows("#partitions-rule", /conflicting transactions run together/);
  await page.waitForFunction(() => new Set([...document.querySelectorAll("#cells i")].map((cell) => getComputedStyle(cell).backgroundColor)).size === 2);
  await shows("#link", /seen by node \d/);
  const told = await page.textContent("#elections li[data-term]");
  console.log(`page: ${told}`);
  if (process.env.PICTURE) {
    await page.waitForTimeout(9000);
    await page.screenshot({ path: process.env.PICTURE });
  }
  assert.deepEqual(wrong, []);
} finally {
  await browser.close();
}
process.exit(0);
