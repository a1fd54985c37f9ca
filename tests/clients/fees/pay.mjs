// Pays one wei with viem and one with ethers, each with its default fees. Usage: pay.mjs URL PAYEE VIEM-KEY ETHERS-KEY
import { argv } from "node:process";
import { JsonRpcProvider, Wallet } from "ethers";
import { createWalletClient, http } from "viem";
import { privateKeyToAccount } from "viem/accounts";

const [url, to, viemKey, ethersKey] = argv.slice(2);

const client = createWalletClient({ account: privateKeyToAccount(viemKey), transport: http(url) });
await client.sendTransaction({ to, value: 1n, chain: null });

const provider = new JsonRpcProvider(url);
await new Wallet(ethersKey, provider).sendTransaction({ to, value: 1n });
provider.destroy();
