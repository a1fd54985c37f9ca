// A transfer through the cluster address. If RPC_URLS names several members instead, requests go to the next when one dies.
import { createPublicClient, createWalletClient, defineChain, fallback, formatEther, http, parseEther } from "viem";
import { privateKeyToAccount } from "viem/accounts";

const urls = (process.env.RPC_URLS ?? "http://127.0.0.1:8544").split(" ");
// The first development account. Everybody has this key.
const key = process.env.PRIVATE_KEY ?? "0xac0974bec39a17e36ba4a6b4d238ff944bacb478cbed5efcae784d7bf4f2ff80";

const chain = defineChain({
  id: 1337,
  name: "BlockRaFT",
  nativeCurrency: { name: "Ether", symbol: "ETH", decimals: 18 },
  rpcUrls: { default: { http: urls } },
});
const options = { chain, transport: fallback(urls.map((url) => http(url))), pollingInterval: 100 };
const client = createPublicClient(options);
const wallet = createWalletClient({ ...options, account: privateKeyToAccount(key) });

const to = "0x000000000000000000000000000000000000bEEF";
const hash = await wallet.sendTransaction({ to, value: parseEther("0.001") });
// A block that is there is final: one confirmation is enough.
const receipt = await client.waitForTransactionReceipt({ hash });
console.log(`${receipt.status} in block ${receipt.blockNumber}; ${to} has ${formatEther(await client.getBalance({ address: to }))} ether`);
