// examples/price-feed.mjs refreshes a fork of the devnet. Usage: price-feed.mjs BLOCKRAFT PORT. Environment: RPC_URLS, PRIVATE_KEY.
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { readFileSync } from "node:fs";
import { ContractFactory, JsonRpcProvider, Wallet } from "ethers";
import { call, withNode } from "./team/node.mjs";

const [binary, port] = process.argv.slice(2);
const [upstream] = process.env.RPC_URLS.split(" ");
const fork = `http://127.0.0.1:${port}`;
const provider = new JsonRpcProvider(upstream, undefined, { cacheTimeout: -1, pollingInterval: 50 });
const { abi, bytecode } = JSON.parse(readFileSync("contracts/out/Feed.sol/Feed.json"));
const feed = await new ContractFactory(abi, bytecode.object, new Wallet(process.env.PRIVATE_KEY, provider)).deploy();
await feed.waitForDeployment();
const latestRound = (url) => call(url, "eth_call", { to: feed.target, data: feed.interface.encodeFunctionData("latestRoundData") }, "latest");

await withNode(binary, ["dev", "--port", port, "--fork-url", upstream, "--datadir", "feed-fork", "-o", "json"], {}, async () => {
  for (const replacesAggregator of [false, true]) {
    await (await feed.transmit(replacesAggregator ? 3100 : 3000, replacesAggregator)).wait();
    assert.notEqual(await latestRound(fork), await latestRound(upstream));
    const env = { ...process.env, RPC_URLS: fork, UPSTREAM_URL: upstream, ROUNDS: "1" };
    execFileSync("node", ["../examples/price-feed.mjs", feed.target], { env, stdio: "inherit" });
    assert.equal(await latestRound(fork), await latestRound(upstream));
  }
});
provider.destroy();
