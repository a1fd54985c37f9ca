// The names of contracts, and the signatures of their calls, events and errors, from the artifacts that a development chain has.

import { h, short } from "./dom.js";

/** The limit on each list of `blockraft_contractNames`. */
const QUERY_LEN_MAX = 2048;
const METHOD_NOT_FOUND = -32601;

/**
 * @typedef {{contracts: Record<string, string>, entries: object[]}} Names A result of `blockraft_contractNames`.
 * @typedef {(method: string, ...params: unknown[]) => Promise<any>} Call
 * @typedef {{to?: string | null, input?: string, output?: string, error?: string, calls?: Frame[]}} Frame A transaction, or a call within one.
 * @typedef {{address: string, topics: string[]}} Log
 */

/** @type {Names} */
export const NO_NAMES = { contracts: {}, entries: [] };

let isSupported = true;

/**
 * Returns what the node knows of these calls and logs. Names are only hints, so a failure returns none.
 * @param {Call} call
 * @param {Frame[]} frames
 * @param {Log[]} logs
 * @returns {Promise<Names>}
 */
export async function loadNames(call, frames, logs = []) {
  const all = [...frames];
  for (let at = 0; at < all.length && all.length < QUERY_LEN_MAX; at++) all.push(...(all[at].calls ?? []).slice(0, QUERY_LEN_MAX));
  const addresses = distinct([...all.map(({ to }) => to), ...logs.map(({ address }) => address)]);
  const data = [...all.flatMap(({ input, output, error }) => [input, error && output]), ...logs.map(({ topics }) => topics[0])];
  const selectors = distinct(data.map((hex) => hex && hex.length >= 10 && hex.slice(0, 10)));
  if (!isSupported || !addresses.length) return NO_NAMES;
  return call("blockraft_contractNames", addresses, selectors).catch((error) => {
    isSupported = error.code !== METHOD_NOT_FOUND;
    return NO_NAMES;
  });
}

/** @param {unknown[]} values */
const distinct = (values) => [...new Set(values.filter(Boolean))].slice(0, QUERY_LEN_MAX);

/**
 * Links to an account. A name is a user's claim, so it follows the address and never replaces it.
 * @param {string} address
 * @param {Names} names
 * @param {string} label
 */
export function contractLink(address, names, label = short(address)) {
  const name = names.contracts[address];
  return [h("a", { href: `#/account/${address}`, class: "mono" }, label), name && [" ", h("bdi", { class: "name" }, name)]];
}
