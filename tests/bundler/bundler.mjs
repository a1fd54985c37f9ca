// Runs the ERC-4337 bundler Alto with its validation rules on. It must accept a user operation that creates a SimpleAccount, and
// reject an account that uses a banned opcode.
// Alto is pinned to 0.0.11 and a viem of its time, because the safe mode of 0.0.20 cannot decode its own simulation.
// Usage, beside a new development chain: npm install --ignore-scripts && node bundler.mjs RPC-URL
import assert from "node:assert/strict";
import { fork } from "node:child_process";
import { once } from "node:events";
import { createRequire } from "node:module";
import { createWalletClient, encodeFunctionData, http, parseEther, parseGwei, publicActions, toHex } from "viem";
import { createBundlerClient, formatUserOperationRequest, toPackedUserOperation } from "viem/account-abstraction";
import { generatePrivateKey, privateKeyToAccount } from "viem/accounts";

const require = createRequire(import.meta.url);
const [url] = process.argv.slice(2);
assert.ok(url, "usage: node bundler.mjs RPC-URL");
const artifact = (name) => require(`@account-abstraction/contracts/artifacts/${name}.json`);
const keys = Array.from({ length: 5 }, generatePrivateKey);
const [owner, executor, utility, payee, offender] = keys.map((key) => privateKeyToAccount(key));
const client = createWalletClient({ account: owner, transport: http(url), pollingInterval: 100 }).extend(publicActions);
const fund = (address) => client.request({ method: "anvil_setBalance", params: [address, toHex(parseEther("100"))] });
for (const { address } of [owner, executor, utility]) await fund(address);

async function deploy(name, ...args) {
  const { abi, bytecode } = artifact(name);
  const receipt = await client.waitForTransactionReceipt({ hash: await client.deployContract({ abi, bytecode, args }) });
  return { abi, address: receipt.contractAddress };
}
const entryPoint = await deploy("EntryPoint");
const factory = await deploy("SimpleAccountFactory", entryPoint.address);

const flags = {
  "rpc-url": url, entrypoints: entryPoint.address, "safe-mode": true, "log-level": "fatal",
  "executor-private-keys": keys[1], "utility-private-key": keys[2],
};
const alto = fork(require.resolve("./node_modules/@pimlico/alto/esm/cli/alto.js"), Object.entries(flags).map(([name, value]) => `--${name}=${value}`), {
  execArgv: ["--require", require.resolve("./loopback.cjs")],
});
try {
  const [port] = await once(alto, "message", { signal: AbortSignal.timeout(120_000) });
  const bundler = createBundlerClient({ transport: http(`http://127.0.0.1:${port}`, { timeout: 60_000, retryCount: 0 }), pollingInterval: 200 });

  const send = async (fields) => {
    const operation = {
      nonce: 0n, callData: "0x", signature: "0x",
      callGasLimit: 200_000n, verificationGasLimit: 600_000n, preVerificationGas: 100_000n,
      maxFeePerGas: parseGwei("10"), maxPriorityFeePerGas: parseGwei("5"), ...fields,
    };
    const raw = await client.readContract({ ...entryPoint, functionName: "getUserOpHash", args: [toPackedUserOperation(operation)] });
    operation.signature = await owner.signMessage({ message: { raw } });
    return bundler.request({ method: "eth_sendUserOperation", params: [formatUserOperationRequest(operation), entryPoint.address] });
  };

  const args = [owner.address, 0n];
  const sender = await client.readContract({ ...factory, functionName: "getAddress", args });
  await fund(sender);
  const hash = await send({
    sender,
    factory: factory.address,
    factoryData: encodeFunctionData({ ...factory, functionName: "createAccount", args }),
    callData: encodeFunctionData({ abi: artifact("SimpleAccount").abi, functionName: "execute", args: [payee.address, 7n, "0x"] }),
  });
  assert.ok((await bundler.waitForUserOperationReceipt({ hash })).success);
  assert.ok(await client.getCode({ address: sender }));
  assert.equal(await client.getBalance(payee), 7n);
  console.log(`bundler: created the account ${sender}`);

  // This account reads TIMESTAMP, and then accepts any operation.
  await client.request({ method: "anvil_setCode", params: [offender.address, "0x425060205ff3"] });
  const deposit = await client.writeContract({ ...entryPoint, functionName: "depositTo", args: [offender.address], value: parseEther("1") });
  await client.waitForTransactionReceipt({ hash: deposit });
  await assert.rejects(send({ sender: offender.address }), /banned opcode: TIMESTAMP/);
  console.log("bundler: rejected a banned opcode");
} finally {
  alto.kill("SIGKILL");
}
process.exit(0);
