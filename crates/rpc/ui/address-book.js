// The list of the contracts that a project's tools have recorded, with a search by name.

import { SYMBOL_SELECTOR, readSymbol } from "./account.js";
import { METHOD_NOT_FOUND, contractLabel, loadNames } from "./contracts.js";
import { h, short } from "./dom.js";
import { pagedList } from "./pager.js";
import { link } from "./transactions.js";

/**
 * @typedef {import("./contracts.js").Call} Call
 * @typedef {{address: string, name: string, transactionHash: string | null}} Contract An entry of `blockraft_addressBook`.
 */

/**
 * Lists contracts. Tokens with the same code differ only in their symbols, so those are shown too.
 * @param {Call} call
 * @param {Contract[]} contracts
 */
async function contractRows(call, contracts) {
  const names = await loadNames(call, contracts.map(({ address }) => ({ to: address, input: SYMBOL_SELECTOR })));
  const tokens = new Set(names.entries.flatMap(({ declaredBy }) => declaredBy));
  const symbols = await Promise.all(contracts.map(({ address }) => tokens.has(address) && readSymbol(call, address)));
  return h("ol", { class: "rows" }, contracts.map(({ address, name, transactionHash }, index) => h("li", {},
    h("div", {},
      h("strong", {}, contractLabel(address, names) ?? name), symbols[index] && [" ", h("bdi", { class: "tag", title: "Symbol" }, symbols[index])],
      " ", h("div", {}, link("account", address, address))),
    transactionHash && h("small", {}, "created in ", link("tx", transactionHash, short(transactionHash))))));
}

/**
 * Returns the title and the content of the view.
 * @param {Call} call
 * @param {string} search
 */
export function addressBookView(call, search) {
  let cursor = 0;
  const source = async () => {
    // The node replaces the dots of a recorded name.
    const { contracts, next } = await call("blockraft_addressBook", search.replaceAll(".", "_"), cursor).catch((error) => {
      throw error.code === METHOD_NOT_FOUND ? new Error("Only development chains have names. Search for a block number, a hash or an address.") : error;
    });
    cursor = next;
    return { items: contracts, isLast: next === null };
  };
  const empty = [
    search ? `No recorded contract on this chain has “${search}” in its name.` : "No recorded contract is on this chain.",
    " Deploy with forge script, hardhat-deploy or Ignition, and run ", h("code", {}, "blockraft artifacts . --rpc URL"), " in the project.",
  ];

  const field = h("input", { type: "search", value: search, spellcheck: "false", "aria-label": "Contract name", placeholder: "Contract name" });
  /** @param {Event} event */
  const onsubmit = (event) => {
    event.preventDefault();
    location.hash = `#/contracts/${encodeURIComponent(field.value.trim())}`;
  };
  return ["Contracts", [
    h("form", { onsubmit }, field, h("button", {}, "Search")),
    pagedList(source, (contracts) => contractRows(call, contracts), { empty, labels: ["Previous", "Next"] }),
  ]];
}
