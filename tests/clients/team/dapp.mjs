// Uses a default devnet at its cluster address, as a dApp team does. viem, ethers and cast swap on Uniswap V2 with the gas limits that they
// choose, and viem makes concurrent synchronous payments. Every receipt must be a success.
// Usage: dapp.mjs BLOCKRAFT DATADIR PORT CAST FOLDER..
import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { readFileSync } from "node:fs";
import { basename } from "node:path";
import { promisify } from "node:util";
import { Contract, JsonRpcProvider, Wallet } from "ethers";
import { createWalletClient, http, maxUint256, nonceManager, parseEther, publicActions } from "viem";
import { privateKeyToAccount } from "viem/accounts";
import { localhost } from "viem/chains";
import { call, until, withNode } from "./node.mjs";

const [binary, datadir, port, cast, ...folders] = process.argv.slice(2);
const url = `http://127.0.0.1:${port}`;
/** At four blocks a second, this many swaps in a row cross several seconds. */
const SWAP_COUNT = 10;
const SWAP_WEI = parseEther("0.01");
const PAYMENT_COUNT = 50;
const PAYEE = `0x${"5e".repeat(20)}`;

function readArtifact(packageName, name) {
  const folder = folders.find((path) => basename(path).startsWith(`uniswap-${packageName}@`));
  const { abi, bytecode } = JSON.parse(readFileSync(`${folder}/build/${name}.json`));
  return { abi, bytecode: `0x${bytecode}` };
}

function viemClient(key, accountOptions) {
  const account = privateKeyToAccount(key, accountOptions);
  return createWalletClient({ account, chain: localhost, transport: http(url, { timeout: 60_000 }) }).extend(publicActions);
}

async function successfulReceipt(what, hash) {
  const receipt = await until(`the receipt of ${what}`, () => call(url, "eth_getTransactionReceipt", hash));
  assert.equal(receipt.status, "0x1", `${what} has failed after ${Number(receipt.gasUsed)} gas`);
  return receipt;
}

async function deploy(client, packageName, name, ...args) {
  const { abi, bytecode } = readArtifact(packageName, name);
  const receipt = await successfulReceipt(name, await client.deployContract({ abi, bytecode, args }));
  return { abi, address: receipt.contractAddress };
}

/** Deploys an exchange with one pair, so that no other wallet changes what a swap costs. Returns the router and a swap's arguments. */
async function deployExchange(client) {
  const owner = client.account.address;
  const amount = parseEther("100");
  const weth = await deploy(client, "v2-periphery", "WETH9");
  const token = await deploy(client, "v2-periphery", "ERC20", amount);
  const factory = await deploy(client, "v2-core", "UniswapV2Factory", owner);
  const router = await deploy(client, "v2-periphery", "UniswapV2Router02", factory.address, weth.address);

  for (const request of [
    { ...token, functionName: "approve", args: [router.address, amount] },
    { ...router, functionName: "addLiquidityETH", args: [token.address, amount, 0n, 0n, owner, maxUint256], value: amount },
  ]) {
    await successfulReceipt(request.functionName, await client.writeContract(request));
  }
  return { router, args: [0n, [weth.address, token.address], owner, maxUint256] };
}

/** Functions that send one swap and return its hash. */
const SWAP_SENDERS = {
  viem(key, { router, args }) {
    return viemClient(key).writeContract({ ...router, functionName: "swapExactETHForTokens", args, value: SWAP_WEI });
  },

  async ethers(key, { router, args }) {
    // A provider's cache would repeat the previous nonce.
    const provider = new JsonRpcProvider(url, undefined, { cacheTimeout: -1 });
    const contract = new Contract(router.address, router.abi, new Wallet(key, provider));
    return (await contract.swapExactETHForTokens(...args, { value: SWAP_WEI })).hash;
  },

  async cast(key, { router, args }) {
    const signature = "swapExactETHForTokens(uint256,address[],address,uint256)";
    const values = args.map((value) => (Array.isArray(value) ? `[${value}]` : String(value)));
    const flags = ["--value", String(SWAP_WEI), "--private-key", key, "--rpc-url", url, "--async"];
    const { stdout } = await promisify(execFile)(cast, ["send", router.address, signature, ...values, ...flags]);
    return stdout.trim();
  },
};

async function swapRepeatedly(name, key) {
  const exchange = await deployExchange(viemClient(key));
  for (let count = 1; count <= SWAP_COUNT; count++) {
    await successfulReceipt(`swap ${count} by ${name}`, await SWAP_SENDERS[name](key, exchange));
  }
}

async function payConcurrently(key) {
  const client = viemClient(key, { nonceManager });
  const pay = (fields) => client.sendTransactionSync({ to: PAYEE, value: 1n, ...fields });
  const receipts = await Promise.all(Array.from({ length: PAYMENT_COUNT }, () => pay()));

  // Those payments overtake each other by chance, and this one for certain.
  const early = pay({ nonce: PAYMENT_COUNT + 1 });
  const queued = until("a queued payment", async () => (await call(url, "txpool_status")).queued === "0x1");
  receipts.push(...(await Promise.all([early, queued.then(() => pay({ nonce: PAYMENT_COUNT }))])));

  for (const receipt of receipts) assert.equal(receipt.status, "success");
  assert.equal(await client.getBalance({ address: PAYEE }), BigInt(receipts.length));
}

await withNode(binary, ["devnet", "--cluster-port", port, "--port", Number(port) + 1, "--datadir", datadir, "-o", "json"], {}, async ({ banner }) => {
  const [payer, ...traders] = banner.accounts.map((account) => account.privateKey);
  const swaps = Object.keys(SWAP_SENDERS).map((name, index) => swapRepeatedly(name, traders[index]));

  const outcomes = await Promise.allSettled([...swaps, payConcurrently(payer)]);
  const errors = outcomes.filter((outcome) => outcome.status === "rejected").map((outcome) => outcome.reason.message);
  assert.deepEqual(errors, []);
});
