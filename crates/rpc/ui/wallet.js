// The wallet bar of a development chain: adds the chain to a browser wallet, and funds an address.

import { ether } from "./dom.js";

const FUNDING_WEI = 100n * 10n ** 18n;
const METHOD_NOT_FOUND = -32601;

/**
 * @typedef {(method: string, params: unknown[], key?: string) => Promise<unknown>} Send Makes a JSON-RPC call, optionally with the test key.
 * @typedef {{request: (call: {method: string, params?: unknown[]}) => Promise<unknown>}} Provider A wallet (EIP-1193).
 * @typedef {{needsTestKey: boolean, faucetBalance: string | null}} Access A result of `blockraft_access`.
 */

export class WalletBar {
  /**
   * @param {HTMLFormElement} form
   * @param {Send} send
   */
  constructor(form, send) {
    this.form = form;
    this.send = send;
    this.#field("add").addEventListener("click", () => this.#report(this.#addChain()));
    form.addEventListener("submit", (event) => {
      event.preventDefault();
      this.#report(this.#fund());
    });
  }

  /** Shows the bar if the node has test methods, and the key's field if they need one. */
  async detect() {
    try {
      const { needsTestKey, faucetBalance } = await this.#access();
      this.form.hidden = false;
      Object.assign(this.#field("key"), { hidden: !needsTestKey, placeholder: faucetBalance ? "Test key (optional)" : "Test key" });
    } catch (error) {
      if (/** @type {{code?: number}} */ (error).code === METHOD_NOT_FOUND) this.form.hidden = true;
    }
  }

  /**
   * Returns what a request with this key may do.
   * @param {string} [key]
   */
  #access(key) {
    return /** @type {Promise<Access>} */ (this.send("blockraft_access", [], key));
  }

  /** @param {string} name */
  #field(name) {
    return /** @type {HTMLInputElement} */ (this.form.elements.namedItem(name));
  }

  /** @param {Promise<string>} outcome */
  async #report(outcome) {
    const output = this.#field("outcome");
    output.value = "";
    [output.value, output.className] = await outcome.then((text) => [text, ""], (error) => [error.message, "failed"]);
  }

  async #addChain() {
    // The page's own address is the one that the user can reach, and it may be the cluster address.
    const url = new URL(".", location.href).href;
    const chainId = await this.send("eth_chainId", []);
    const wallet = /** @type {{ethereum?: Provider}} */ (globalThis).ethereum;
    if (!wallet) return `No wallet was found in this browser. Add a network with the URL ${url}, chain ID ${Number(chainId)} and symbol ETH.`;
    const nativeCurrency = { name: "Ether", symbol: "ETH", decimals: 18 };
    await wallet.request({ method: "wallet_addEthereumChain", params: [{ chainId, chainName: "BlockRaFT", rpcUrls: [url], nativeCurrency }] });
    // The chain stays added if the user declines to share an account.
    const accounts = /** @type {string[]} */ (await wallet.request({ method: "eth_requestAccounts" }).catch(() => []));
    this.#field("address").value ||= accounts[0] ?? "";
    return `Added chain ${Number(chainId)} to the wallet.`;
  }

  /**
   * @param {string} address
   * @param {Access} access
   */
  async #useFaucet(address, { faucetBalance }) {
    if (!faucetBalance) throw new Error("This chain has no faucet. Enter its test key, or ask its operator for ether.");
    const added = BigInt(/** @type {string} */ (await this.send("blockraft_requestFunds", [address])));
    const balance = ether(BigInt(faucetBalance));
    return added ? `The faucet raised the balance of ${address} to ${balance}.` : `${address} already has the faucet's ${balance} or more.`;
  }

  async #fund() {
    const address = this.#field("address").value.trim();
    if (!/^0x[0-9a-fA-F]{40}$/.test(address)) throw new Error("Enter an address: 0x followed by 40 hexadecimal digits.");
    const key = this.#field("key").value.trim();
    // A header cannot hold other characters, and no key has them.
    const access = /^[\x20-\x7e]*$/.test(key) ? await this.#access(key) : null;
    if (!access || (access.needsTestKey && key)) throw new Error("The test key is wrong.");
    if (access.needsTestKey) return this.#useFaucet(address, access);
    await this.send("anvil_addBalance", [address, `0x${FUNDING_WEI.toString(16)}`], key);
    // Wallets keep a balance until they see the next block.
    await this.send("anvil_mine", [], key);
    return `Added ${ether(FUNDING_WEI)} to ${address}.`;
  }
}
