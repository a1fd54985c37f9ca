// Keeps Chainlink price feeds fresh on a lasting fork. Each minute, it copies what `latestRoundData()` reads at the upstream.
// Usage: UPSTREAM_URL=URL node price-feed.mjs FEED_ADDRESS..
// RPC_URLS names the fork, with its test key at the end if it has one. ROUNDS limits the number of copies.
import { setTimeout as sleep } from "node:timers/promises";

const [fork] = (process.env.RPC_URLS ?? "http://127.0.0.1:8544").split(" ");
const upstream = process.env.UPSTREAM_URL ?? "";
const feeds = process.argv.slice(2);
const LATEST_ROUND_DATA = "0xfeaf968c";
const INTERVAL_MS = 60_000;

/** @type {(url: string, method: string, ...params: unknown[]) => Promise<any>} */
const call = async (url, method, ...params) => {
  const body = JSON.stringify({ jsonrpc: "2.0", id: 1, method, params });
  const response = await fetch(url, { method: "POST", headers: { "content-type": "application/json" }, body });
  const { result, error } = await response.json();
  if (error ?? result?.error) throw new Error(`${method}: ${error?.message ?? result.error}`);
  return result;
};

/** @param {string} feed */
async function refresh(feed) {
  const block = await call(upstream, "eth_blockNumber");
  const { accessList } = await call(upstream, "eth_createAccessList", { to: feed, data: LATEST_ROUND_DATA }, block);
  const changes = [];
  for (const { address, storageKeys } of accessList) {
    // The feed may have moved to an aggregator that is younger than the fork.
    if (await call(fork, "eth_getCode", address, "latest") === "0x") {
      await call(fork, "anvil_setCode", address, await call(upstream, "eth_getCode", address, block));
    }
    for (const slot of storageKeys) {
      const value = await call(upstream, "eth_getStorageAt", address, slot, block);
      const old = await call(fork, "eth_getStorageAt", address, slot, "latest");
      if (value !== old) changes.push({ params: [address, slot, value], isNew: BigInt(old) === 0n });
    }
  }
  // A new round is written before the slot that points to it, so that no reader sees an empty one.
  changes.sort((a, b) => Number(b.isNew) - Number(a.isNew));
  for (const { params } of changes) await call(fork, "anvil_setStorageAt", ...params);
  // Wallets and indexers read again when they see a block.
  if (changes.length) await call(fork, "anvil_mine");
  console.log(`${feed}: copied ${changes.length} slots of block ${Number(block)}`);
}

if (!upstream || !feeds.length) throw new Error("usage: UPSTREAM_URL=URL node price-feed.mjs FEED_ADDRESS..");
for (let round = 0; round < Number(process.env.ROUNDS ?? Infinity); round++) {
  if (round) await sleep(INTERVAL_MS);
  // The next round tries again.
  for (const feed of feeds) await refresh(feed).catch((error) => console.error(`${feed}: ${error.message}`));
}
