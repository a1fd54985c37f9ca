// Twenty transfers sent one after the other, without waiting for each to be in a block.
import { JsonRpcProvider, NonceManager, Wallet } from "ethers";

const [url] = (process.env.RPC_URLS ?? "http://127.0.0.1:8544").split(" ");
// The first development account. Everybody has this key.
const key = process.env.PRIVATE_KEY ?? "0xac0974bec39a17e36ba4a6b4d238ff944bacb478cbed5efcae784d7bf4f2ff80";

const provider = new JsonRpcProvider(url, undefined, { pollingInterval: 100 });
const wallet = new NonceManager(new Wallet(key, provider));
const began = Date.now();
const sent = [];
for (let i = 0; i < 20; i++) {
  sent.push(await wallet.sendTransaction({ to: "0x000000000000000000000000000000000000cafE", value: 1n }));
}
console.log(`accepted after ${Date.now() - began} ms: none can be lost now`);
const receipts = await Promise.all(sent.map((transaction) => transaction.wait()));
const blocks = new Set(receipts.map((receipt) => receipt.blockNumber));
console.log(`all in blocks ${[...blocks].join(", ")} after ${Date.now() - began} ms`);
provider.destroy();
