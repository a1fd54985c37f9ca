// The wallet bar of a development chain: adds the chain to a browser wallet, and funds an address.

const FUNDING_ETHER = 100n;
/** The code with which a test method refuses a missing or wrong key. `anvil_getAutomine` has no other error with it. */
const KEY_REFUSED = -32000;
const METHOD_NOT_FOUND = -32601;

/**
 * @typedef {(method: string, params: unknown[], key?: string) => Promise<unknown>} Send Makes a JSON-RPC call, optionally with the test key.
 * @typedef {{request: (call: {method: string, params?: unknown[]}) => Promise<unknown>}} Provider A wallet (EIP-1193).
 * @typedef {{code?: number, message: string}} RpcError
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
    const error = await this.#probe();
    if (error?.code === METHOD_NOT_FOUND) this.form.hidden = true;
    const needsKey = error?.code === KEY_REFUSED;
    if (error && !needsKey) return;
    this.form.hidden = false;
    Object.assign(this.#field("key"), { hidden: !needsKey, required: needsKey });
  }

  /**
   * Calls a test method that changes nothing, and returns its error.
   * @param {string} [key]
   * @returns {Promise<RpcError | null>}
   */
  #probe(key) {
    return this.send("anvil_getAutomine", [], key).then(() => null, (error) => error);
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

  async #fund() {
    const address = this.#field("address").value.trim();
    if (!/^0x[0-9a-fA-F]{40}$/.test(address)) throw new Error("An address is 0x followed by 40 hexadecimal digits.");
    const wei = `0x${(FUNDING_ETHER * 10n ** 18n).toString(16)}`;
    const key = this.#field("key").value.trim();
    await this.send("anvil_addBalance", [address, wei], key).catch(async (error) => {
      throw (await this.#probe(key))?.code === KEY_REFUSED ? new Error("The test key is wrong.") : error;
    });
    return `Added ${FUNDING_ETHER} ETH to ${address}.`;
  }
}
