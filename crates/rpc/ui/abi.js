// @ts-nocheck: this file has no type annotations, and checked files import it.
// Reads what contracts are called with and answer, as far as the names are known.

import { errors, events, functions } from "./names.js";

const PANICS = {
  0x01: "assertion failed", 0x11: "arithmetic overflow or underflow", 0x12: "division by zero", 0x21: "invalid enum value",
  0x22: "malformed storage bytes", 0x31: "pop from an empty array", 0x32: "array index out of bounds",
  0x41: "too much memory allocated", 0x51: "call of an uninitialised function",
};
const ITEM_COUNT_MAX = 500;

/** Splits `address to, (uint256 a, bytes b)[] calls` at its own commas. */
function split(list) {
  const parts = [];
  let [depth, from] = [0, 0];
  for (let at = 0; at < list.length; at++) {
    if (list[at] === "(") depth++;
    else if (list[at] === ")") depth--;
    else if (list[at] === "," && depth === 0) {
      parts.push(list.slice(from, at));
      from = at + 1;
    }
  }
  return list.trim() ? [...parts, list.slice(from)].map((part) => part.trim()) : [];
}

/** A parameter's type and name: `(uint256 a, bytes b)[] calls`. */
function parameter(source) {
  const end = source.startsWith("(") ? source.lastIndexOf(")") + 1 : 0;
  const [, suffix, name] = /^(\S*)\s*(.*)$/.exec(source.slice(end));
  let type = end ? { kind: "tuple", fields: split(source.slice(1, end - 1)).map(parameter) } : null;
  const base = end ? "" : suffix.replace(/(\[\d*\])+$/, "");
  type ??= { kind: base };
  for (const [, length] of suffix.slice(base.length).matchAll(/\[(\d*)\]/g)) {
    type = { kind: "array", of: type, length: length === "" ? null : Number(length) };
  }
  return { type, name };
}

const isDynamic = (type) =>
  type.kind === "bytes" || type.kind === "string" || (type.kind === "array" && (type.length === null || isDynamic(type.of))) ||
  (type.kind === "tuple" && type.fields.some((field) => isDynamic(field.type)));

const size = (type) => {
  if (isDynamic(type)) return 32;
  if (type.kind === "array") return type.length * size(type.of);
  return type.kind === "tuple" ? type.fields.reduce((sum, field) => sum + size(field.type), 0) : 32;
};

const bytesOf = (hex) => Uint8Array.from(hex.match(/../g) ?? [], (pair) => parseInt(pair, 16));

/** Bytes that were written by an ABI encoder, as hex digits. */
class Reader {
  #budget = ITEM_COUNT_MAX;

  constructor(digits) {
    this.digits = digits;
  }

  word(at) {
    const digits = this.digits.slice(2 * at, 2 * at + 64);
    if (digits.length < 64) throw new RangeError("the data ends early");
    return digits;
  }

  length(at) {
    const value = BigInt(`0x${this.word(at)}`);
    if (value > 10_000_000n) throw new RangeError("too long");
    return Number(value);
  }

  sequence(fields, at) {
    let head = at;
    return fields.map(({ type, name }) => {
      const value = this.value(type, isDynamic(type) ? at + this.length(head) : head);
      head += size(type);
      return { type, name, value };
    });
  }

  value(type, at) {
    if (--this.#budget < 0) throw new RangeError("too many values");
    switch (type.kind) {
      case "tuple":
        return this.sequence(type.fields, at);
      case "array": {
        const length = type.length ?? this.length(at);
        if (length > ITEM_COUNT_MAX) throw new RangeError("too many values");
        const fields = Array.from({ length }, (_, index) => ({ type: type.of, name: String(index) }));
        return this.sequence(fields, type.length === null ? at + 32 : at);
      }
      case "bytes":
      case "string": {
        const digits = this.digits.slice(2 * at + 64, 2 * (at + 32 + this.length(at)));
        return type.kind === "bytes" ? `0x${digits}` : new TextDecoder().decode(bytesOf(digits));
      }
      case "address":
        return `0x${this.word(at).slice(24)}`;
      case "bool":
        return BigInt(`0x${this.word(at)}`) !== 0n;
      default:
        if (type.kind.startsWith("bytes")) return `0x${this.word(at).slice(0, 2 * Number(type.kind.slice(5)))}`;
        return type.kind.startsWith("int") ? BigInt.asIntN(256, BigInt(`0x${this.word(at)}`)) : BigInt(`0x${this.word(at)}`);
    }
  }
}

function decode(signature, digits) {
  const from = signature.indexOf("(");
  const fields = split(signature.slice(from + 1, -1)).map(parameter);
  return { name: signature.slice(0, from), fields: new Reader(digits).sequence(fields, 0) };
}

function tryDecode(table, data) {
  const signature = table.get(data?.slice(2, 10));
  if (!signature) return null;
  try {
    return decode(signature, data.slice(10));
  } catch {
    return null;
  }
}

/** `{ name, fields }` of a call's input, or null. */
export const decodeCall = (input) => tryDecode(functions, input);

/** The arguments of an unknown error that are shown. */
const ERROR_WORDS_SHOWN = 8;

/** Formats an error without a known signature as its selector and its 32-byte words. An ellipsis marks omitted words. */
function unknownError(output) {
  const words = output.slice(10, 10 + 64 * ERROR_WORDS_SHOWN).match(/.{1,64}/g) ?? [];
  const shown = words.map((word) => `0x${word.replace(/^0+(?=.)/, "")}`);
  if (output.length > 10 + 64 * ERROR_WORDS_SHOWN) shown.push("…");
  return `custom error ${output.slice(0, 10)}(${shown.join(", ")})`;
}

/** The words for the output of a call that failed. */
export function reason(output, error) {
  const known = tryDecode(errors, output);
  if (!known) return output?.length >= 10 ? `${error ?? "reverted"} with ${unknownError(output)}` : error ?? "reverted";
  const [first] = known.fields;
  if (known.name === "Error") return first.value;
  if (known.name === "Panic") return PANICS[Number(first.value)] ?? `panic 0x${first.value.toString(16)}`;
  return `${known.name}(${known.fields.map(({ name, value }) => `${name}: ${plain(value)}`).join(", ")})`;
}

/** An event; the log says how many of its fields are topics, and well-known events index the first ones. */
export function decodeLog({ topics, data }) {
  const signature = topics.length && events.get(topics[0].slice(2, 10));
  if (!signature) return null;
  const from = signature.indexOf("(");
  const fields = split(signature.slice(from + 1, -1)).map(parameter);
  const indexed = topics.length - 1;
  try {
    const first = fields.slice(0, indexed).map(({ type, name }, index) => {
      const value = isDynamic(type) ? topics[index + 1] : new Reader(topics[index + 1].slice(2)).value(type, 0);
      return { type, name, value };
    });
    return { name: signature.slice(0, from), fields: [...first, ...new Reader(data.slice(2)).sequence(fields.slice(indexed), 0)] };
  } catch {
    return null;
  }
}

/** A decoded value in one line. */
export function plain(value) {
  if (Array.isArray(value)) return `[${value.map((field) => plain(field.value)).join(", ")}]`;
  return typeof value === "bigint" ? value.toString() : String(value);
}
