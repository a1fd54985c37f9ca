// Decodes every call and event of compiled npm packages, on the page and on the terminal, and compares the values with ethers'.
// Usage: decoding.mjs BLOCKRAFT PORT FOLDER..
import assert from "node:assert/strict";
import { readFileSync, readdirSync } from "node:fs";
import { Indexed, Interface, concat, dataLength, dataSlice, getAddress, id, toBeHex } from "ethers";
import { decodeCall, decodeLog, plain } from "../../ui/abi.js";
import { call, until, withNode } from "./node.mjs";

const [binary, port, ...folders] = process.argv.slice(2);
const url = `http://127.0.0.1:${port}`;
const TARGET = `0x${"42".repeat(20)}`;
/** The signatures of library functions name their structs, so ethers computes selectors that the code does not have. */
const LIBRARY_SIGNATURES = new Map([["constructTokenURI", "constructTokenURI(NFTDescriptor.ConstructTokenURIParams)"]]);

/** Returns the distinct functions and events below the folders. */
function readFragments() {
  const files = folders.flatMap((folder) => readdirSync(folder, { recursive: true }).map((path) => `${folder}/${path}`));
  const abis = files.filter((path) => path.endsWith(".json") && !path.includes("build-info")).map((path) => JSON.parse(readFileSync(path)).abi ?? []);
  const fragments = abis.flatMap((abi) => new Interface(abi).fragments).filter((it) => it.type === "function" || (it.type === "event" && !it.anonymous));
  return [...new Map(fragments.map((fragment) => [fragment.format("minimal"), fragment])).values()];
}

let drawCount = 0;
const draw = () => id(String(drawCount++));

function generate(type) {
  if (type.isTuple()) return type.components.map(generate);
  if (type.isArray()) return Array.from({ length: type.arrayLength < 0 ? drawCount++ % 3 : type.arrayLength }, () => generate(type.arrayChildren));
  const [, base, width] = /^([a-z]+)(\d*)$/.exec(type.type);
  const word = draw();
  return {
    address: () => dataSlice(word, 12),
    bool: () => BigInt(word) % 2n === 0n,
    bytes: () => dataSlice(concat([word, word]), 0, Number(width || drawCount % 40)),
    int: () => BigInt.asIntN(Number(width), BigInt(word)),
    string: () => `é ${word.slice(0, drawCount % 40)}`,
    uint: () => BigInt.asUintN(Number(width), BigInt(word)),
  }[base]();
}

/** Formats a value that ethers has decoded, without the names of parameters. */
function format(type, value) {
  if (value instanceof Indexed) return `hash ${value.hash}`;
  if (type.isTuple()) return formatAll(type.components, value);
  if (type.isArray()) return `[${[...value].map((item) => format(type.arrayChildren, item)).join(", ")}]`;
  return type.type === "string" ? JSON.stringify(value) : String(value);
}
const formatAll = (types, values) => `(${types.map((type, index) => format(type, values[index])).join(", ")})`;

/** Returns creation code that emits a log. */
function emitter({ topics, data }) {
  const length = toBeHex(dataLength(data), 2);
  const pushes = topics.toReversed().map((topic) => concat(["0x7f", topic]));
  const code = (offset) => concat(["0x61", length, "0x8061", toBeHex(offset, 2), "0x5f39", ...pushes, "0x61", length, "0x5f", toBeHex(0xa0 + topics.length), "0x00"]);
  return concat([code(dataLength(code(0))), data]);
}

/** Returns a transaction that uses a fragment, ethers' text for it, and the page's decoder. */
function sample(fragment) {
  const abi = new Interface([fragment]);
  const values = fragment.inputs.map(generate);
  if (fragment.type === "function") {
    const encoded = abi.encodeFunctionData(fragment, values);
    const text = fragment.name + formatAll(fragment.inputs, abi.decodeFunctionData(fragment, encoded));
    const selector = id(LIBRARY_SIGNATURES.get(fragment.name) ?? fragment.format()).slice(0, 10);
    const data = selector + encoded.slice(10);
    return { tx: { to: TARGET, data }, text, selector, decode: (names) => decodeCall(data, names, TARGET) };
  }
  const log = abi.encodeEventLog(fragment, values);
  const text = fragment.name + formatAll(fragment.inputs, abi.decodeEventLog(fragment, log.data, log.topics));
  return { tx: { data: emitter(log) }, text, selector: fragment.topicHash.slice(0, 10), decode: (names) => decodeLog(log, names) };
}

const withoutNames = (text) => text.replace(/\w+: /g, "").toLowerCase();
const fragments = readFragments();
const flags = ["anvil", "--port", port, "--print-traces", "--artifacts", folders.join()];
await withNode(binary, flags, {}, async (output) => {
  assert.doesNotMatch(output.stderr, /skipped/);
  const [from] = await call(url, "eth_accounts");
  const samples = fragments.map(sample);
  const names = await call(url, "blockraft_contractNames", [], [...new Set(samples.map(({ selector }) => selector))]);
  for (const { tx, text, decode } of samples) {
    const { name, fields } = decode(names) ?? assert.fail(`the page does not decode ${text}`);
    assert.equal(withoutNames(name + plain(fields, { kind: "tuple" })), text.toLowerCase());
    await call(url, "eth_sendTransaction", { from, gas: "0x100000", ...tx });
  }

  const pattern = new RegExp(`(?:\\] ${getAddress(TARGET)}[. ]|emit )(.*)`, "g");
  const printed = await until("every call tree", () => {
    const lines = [...output.stdout.matchAll(pattern)];
    return lines.length === samples.length && output.stdout.endsWith("\n") && lines;
  });
  printed.forEach(([, line], index) => {
    // The terminal cuts long lines, perhaps within a name.
    const shown = withoutNames(line.replace(/\w*:?…$/, ""));
    assert.equal(shown, samples[index].text.toLowerCase().slice(0, line.endsWith("…") ? shown.length : undefined));
  });
});
assert.ok(fragments.length > 500, `${fragments.length} fragments`);
console.log(`decoding: ${fragments.length} calls and events equal ethers'`);
