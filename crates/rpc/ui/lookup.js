// Looks up blocks, transactions, accounts and members, through the methods that any client has.

import { decodeCall, decodeResult, reason } from "./abi.js";
import { accountHistory } from "./account.js";
import { addressBookView } from "./address-book.js";
import { NO_NAMES, callView as call, contractLink, eventView, fieldViews as values, loadNames } from "./contracts.js";
import { age, clock, colour, ether, fill, h, number, partitionName, plural, price, short, span } from "./dom.js";
import { failuresView, findRevertData, revertDataView } from "./failures.js";
import { loadTableNames, transactionTable } from "./transactions.js";

const TX_SHOWN = 100;
const CALLS_SHOWN = 400;
const ZERO = "0x0000000000000000000000000000000000000000";

const int = (hex) => Number(BigInt(hex ?? 0));
const link = (kind, value, words) => h("a", { href: `#/${kind}/${value}`, class: "mono" }, words ?? value);
const account = (address, names = NO_NAMES) => (address ? contractLink(address, names, address) : "–");
const gasPrice = (wei) => price(BigInt(wei ?? 0));
const facts = (rows) => h("dl", { class: "facts" }, rows.filter(Boolean).map(([name, ...value]) => [h("dt", {}, name), h("dd", {}, value)]));
const missing = (what) => [h("p", {}, `There is no ${what} on this chain.`)];

/** What a search text may mean, as a link's address; null for nothing. */
export function meaning(query) {
  const value = query.trim().toLowerCase().replaceAll(",", "");
  if (/^\d{1,15}$/.test(value)) return `#/block/${value}`;
  if (/^0x[0-9a-f]{40}$/.test(value)) return `#/account/${value}`;
  if (/^0x[0-9a-f]{64}$/.test(value)) return `#/hash/${value}`;
  if (["latest", "earliest"].includes(value)) return `#/block/${value}`;
  const revertData = findRevertData(query);
  if (revertData) return `#/error/${revertData}`;
  return /^(?!0x[0-9a-f]*$)[\w $.-]{1,256}$/.test(value) ? `#/contracts/${encodeURIComponent(query.trim())}` : null;
}

export class Lookup {
  #turn = 0;
  #shownHash = "";
  #call = (...call) => this.feed.call(...call);

  constructor(dialog, feed, history, frame, keyField) {
    this.keyField = keyField;
    this.dialog = dialog;
    this.feed = feed;
    this.history = history;
    this.frame = frame;
    dialog.addEventListener("close", () => {
      // The event is queued, so the address may already name the next view.
      if (dialog.open || location.hash !== this.#shownHash) return;
      if (location.hash.length > 1) globalThis.history.replaceState(null, "", "#");
    });
    // A click beside the sheet closes it.
    dialog.addEventListener("click", (event) => event.target === dialog && event.offsetX < 0 && dialog.close());
  }

  /** Shows what the address names after `#`. */
  async show(hash) {
    const [, kind, id = ""] = hash.split("/");
    const lists = {
      contracts: (search) => addressBookView(this.#call, search),
      failures: () => failuresView((...request) => this.feed.send(...request), this.keyField),
    };
    const error = (data) => revertDataView(this.#call, data);
    const views = { block: this.#block, tx: this.#transaction, hash: this.#hash, account: this.#account, node: this.#node, error, ...lists };
    const turn = ++this.#turn;
    this.#shownHash = hash;
    if (!Object.hasOwn(views, kind ?? "") || !(id || lists[kind])) return this.dialog.open && this.dialog.close();
    if (!this.dialog.open) {
      this.#fill("Looking…", []);
      this.dialog.showModal();
    }
    let shown;
    try {
      shown = await views[kind].call(this, decodeURIComponent(id));
    } catch (error) {
      shown = ["Not found", [h("p", { class: "failed" }, error.message)]];
    }
    if (turn === this.#turn && shown) this.#fill(...shown);
  }

  #names(frames, logs) {
    return loadNames(this.#call, frames, logs);
  }

  #fill(title, body) {
    const heading = h("h1", { tabindex: "-1" }, title);
    fill(this.dialog, h("div", { class: "top" }, heading, h("button", { type: "button", onclick: () => this.dialog.close() }, "Close")), body);
    this.dialog.scrollTop = 0;
    heading.focus();
  }

  async #hash(hash) {
    if (await this.feed.call("eth_getTransactionByHash", hash)) return this.#transaction(hash);
    return this.#block(hash);
  }

  async #block(id) {
    const isHash = id.length === 66;
    const tag = isHash || !/^\d+$/.test(id) ? id : `0x${BigInt(id).toString(16)}`;
    const block = await this.feed.call(isHash ? "eth_getBlockByHash" : "eth_getBlockByNumber", tag, true);
    if (!block) return ["Not found", missing(isHash ? "transaction or block with this hash" : `block ${id}`)];
    const at = int(block.number);
    const seen = this.history.blocks.findLast((one) => one.hash === block.hash);
    const receipts = block.transactions.length ? await this.feed.call("eth_getBlockReceipts", block.hash).catch(() => null) : null;
    const entries = block.transactions.map((tx, index) => ({ tx, receipt: receipts?.[index], at: seen?.at ?? int(block.timestamp) * 1000 }));
    const names = await loadTableNames(this.#call, entries);
    const table = h("div");
    const list = (count) => fill(table, entries.length > 0 && transactionTable(entries.slice(0, count), Date.now(), names));
    list(TX_SHOWN);
    const rest = block.transactions.length - TX_SHOWN;
    const more = rest > 0 && h("button", { type: "button", onclick: () => (list(Infinity), more.remove()) }, `Show ${number(rest)} more`);
    return [`Block ${number(at)}`, [
      facts([
        ["Time", `${new Date(int(block.timestamp) * 1000).toLocaleString()}`],
        ["Hash", h("span", { class: "mono" }, block.hash)],
        ["Parent", at > 0 ? link("block", at - 1, block.parentHash) : "none"],
        ["State root", h("span", { class: "mono" }, block.stateRoot)],
        ["Gas", `${number(int(block.gasUsed))} of ${number(int(block.gasLimit))}`],
        block.baseFeePerGas && ["Base fee", gasPrice(block.baseFeePerGas)],
        ["Fee recipient", account(block.miner)],
        seen?.builderId && ["Built by", link("node", seen.builderId, `node ${seen.builderId}`)],
        ["Next", at < (this.history.blocks.at(-1)?.number ?? 0) ? link("block", at + 1, `block ${number(at + 1)}`) : "not yet"],
      ]),
      seen?.build && [h("h2", {}, "How it was built"), waterfall([
        ["picked", seen.build.cutUs], ["executed", seen.build.executeUs], ["state root", seen.build.rootUs],
        ["proposed", seen.build.proposeUs], ["stored by a majority", seen.build.replicateUs],
      ], seen.builderId), parts(seen)],
      h("h2", {}, block.transactions.length ? plural(block.transactions.length, "transaction") : "No transactions"), table, more,
    ]];
  }

  async #transaction(hash) {
    const { feed } = this;
    const [tx, receipt] = await Promise.all([feed.call("eth_getTransactionByHash", hash), feed.call("eth_getTransactionReceipt", hash)]);
    if (!tx) return ["Not found", missing("transaction with this hash")];
    // Each of these may be unavailable without hiding the rest.
    const quietly = (promise) => promise.catch(() => null);
    const [trace, timelines] = receipt ? await Promise.all([
      quietly(feed.call("debug_traceTransaction", hash, { tracer: "callTracer", tracerConfig: { withLog: false } })),
      quietly(feed.call("blockraft_txTimelines", hash)),
    ]) : [null, null];
    const failed = receipt && int(receipt.status) === 0;
    const names = await this.#names([trace ?? { to: tx.to ?? receipt?.contractAddress, input: tx.input }], receipt?.logs);
    const decoded = tx.to && decodeCall(tx.input, names, tx.to);
    const fee = receipt && BigInt(receipt.gasUsed) * BigInt(receipt.effectiveGasPrice ?? 0);
    const state = !receipt ? "waits for a block" : failed ? `failed: ${trace ? reason(trace.output, trace.error, names, trace.to) : "reverted"}` : "succeeded";
    return ["Transaction", [
      facts([
        ["Result", h("span", { class: failed ? "failed" : "" }, state)],
        ["Hash", h("span", { class: "mono" }, tx.hash)],
        receipt && ["Block", link("block", int(receipt.blockNumber), number(int(receipt.blockNumber))), `, place ${int(receipt.transactionIndex) + 1}`],
        ["From", account(tx.from)],
        ["To", tx.to ? account(tx.to, names) : receipt?.contractAddress ? ["new contract ", account(receipt.contractAddress, names)] : "new contract"],
        ["Value", ether(BigInt(tx.value))],
        receipt && ["Fee", `${ether(fee)}, ${number(int(receipt.gasUsed))} gas at ${gasPrice(receipt.effectiveGasPrice)}`],
        ["Nonce", number(int(tx.nonce))],
        decoded && ["Call", call(decoded, names)],
      ]),
      trace && [h("h2", {}, "Calls"), calls(trace, names)],
      receipt?.logs.length > 0 && [h("h2", {}, plural(receipt.logs.length, "event")), h("ol", { class: "calls" },
        receipt.logs.slice(0, CALLS_SHOWN).map((log) => h("li", {}, h("div", {}, contractLink(log.address, names), " ", eventView(log, names)))))],
      timelines?.length > 0 && [h("h2", {}, "Its path"), path(timelines, this.frame()?.members.length), way(timelines)],
      tx.input.length > 2 && [h("h2", {}, `Input, ${plural(tx.input.length / 2 - 1, "byte")}`), h("div", { class: "well mono" }, tx.input.slice(0, 20_000))],
    ]];
  }

  async #account(address) {
    const { feed } = this;
    const quietly = (promise) => promise.catch(() => null);
    address = address.toLowerCase();
    const [balance, nonce, code] = await Promise.all([
      feed.call("eth_getBalance", address, "latest"), feed.call("eth_getTransactionCount", address, "latest"), feed.call("eth_getCode", address, "latest"),
    ]);
    const creator = code.length > 2 && await quietly(feed.call("ots_getContractCreator", address));
    const delegate = code.startsWith("0xef0100") && `0x${code.slice(8)}`;
    const names = await this.#names([{ to: address }, { to: delegate }]);
    const implementation = names.implementations?.[address];
    return [code.length > 2 && !delegate ? "Contract" : "Account", [
      facts([
        ["Address", h("span", { class: "mono" }, address)],
        !delegate && names.contracts[address] && ["Name", h("bdi", { class: "name" }, names.contracts[address])],
        implementation && ["Implementation", account(implementation.address, { contracts: { [implementation.address]: implementation.name } })],
        ["Balance", ether(BigInt(balance))],
        ["Nonce", number(int(nonce))],
        delegate ? ["Delegates to", account(delegate, names)] : code.length > 2 && ["Code", plural(code.length / 2 - 1, "byte")],
        creator && creator.creator !== ZERO && ["Created by", account(creator.creator), " in ", link("tx", creator.hash, short(creator.hash))],
      ]),
      accountHistory(this.#call, address, code.length > 2),
    ]];
  }

  async #node(id) {
    const member = this.frame().members.find((one) => one.id === Number(id));
    if (!member) return ["Not found", [h("p", {}, `The cluster has no node ${id}.`)]];
    const { node } = member;
    return [`Node ${member.id}`, [
      facts([
        ["Role", !node ? h("span", { class: "failed" }, "unreachable") : node.role],
        ["JSON-RPC", h("span", { class: "mono" }, member.rpcAddr)],
        ["Raft address", h("span", { class: "mono" }, member.rpcAddr === member.raftAddr ? "" : member.raftAddr)],
        node && ["Version", node.clientVersion],
        node && ["Last block", link("block", node.blockNumber, number(node.blockNumber))],
        node && ["Log", `applied ${number(node.appliedIndex)}, committed ${number(node.committedIndex)}, last ${number(node.lastLogIndex)}`],
        member.roundTripUs && ["Round trip", span(member.roundTripUs)],
        node && ["Pool", `${number(node.poolPending)} ready, ${number(node.poolQueued)} wait for an earlier nonce`],
        node && ["Work for other members", `${plural(node.helped.transactions, "transaction")} run, ${plural(node.helped.senders, "sender")} recovered`],
        node?.fault && ["Fault", h("span", { class: "failed" }, node.fault)],
      ]),
      node?.stages.length > 0 && [h("h2", {}, "Median time of each stage on this node"), waterfall(node.stages.map((one) => [one.stage, one.p50Us]), member.id)],
    ]];
  }
}

/** The reasons why a leader runs a transaction itself, in the words of `blockraft tx`. */
const LOCAL_REASONS = new Map([
  ["off", "distribution is off"],
  ["alone", "no member ready to take it"],
  ["light", "too little work to dispatch"],
  ["noGain", "no gain from dispatching"],
  ["deposed", "leadership was changing"],
  ["ownPartition", "it owns the partition"],
  ["ownShare", "its own share of the block"],
  ["late", "the assigned member did not respond in time"],
  ["feeRecipient", "the sender is the fee recipient"],
  ["runAgain", "run again, because the first outcome was stale"],
  ["unplanned", "added to the block after dispatch"],
  ["localState", "other members did not have the block's state"],
]);

/**
 * @param {string} reason
 * @returns {string}
 */
const localReason = (reason) => LOCAL_REASONS.get(reason) ?? reason;

/**
 * Lists the members and log entries that a transaction passed, merged from the timelines of all members.
 * @param {Record<string, any>[]} timelines
 * @param {number | undefined} memberCount
 * @returns {HTMLElement}
 */
function path(timelines, memberCount) {
  const known = (key) => timelines.find((one) => one[key] !== undefined && one[key] !== null)?.[key];
  const member = (id) => [h("i", { class: "dot", style: { "--c": colour(id) } }), link("node", id, `node ${id}`)];
  const [gateway] = timelines.filter((one) => one.stages.received !== null).sort((a, b) => a.startUnixMicros - b.startUnixMicros);
  const [partition, executor, reason] = ["partition", "executorId", "localReason"].map(known);
  const [groupSize, anchor, ran, kept] = ["groupSize", "anchorPartition", "blockRemoteCount", "blockKeptCount"].map(known);
  const checked = `checked by ${timelines.length}${memberCount ? ` of ${memberCount}` : ""}`;
  return facts([
    gateway && ["Gateway", member(gateway.nodeId)],
    gateway?.recoveredBy && ["Sender recovered by", member(gateway.recoveredBy)],
    known("admittedBy") && ["Nonce checked by", member(known("admittedBy")), " (leader)"],
    known("admitLogIndex") && ["Admitted in", `log entry ${number(known("admitLogIndex"))}`],
    partition !== undefined && ["Partition", `0x${partitionName(partition)}, shard ${known("shard")}`],
    groupSize > 1 && ["Group", `${number(groupSize)} transactions`, anchor !== undefined && ` at partition 0x${partitionName(anchor)}`],
    groupSize === 1 && anchor !== undefined && anchor !== partition && ["Anchored at", `partition 0x${partitionName(anchor)}`],
    executor && ["Executed by", member(executor), reason && ` (${executor === known("builderId") ? "leader: " : ""}${localReason(reason)})`],
    ran > 1 && ["Results reused", `${number(kept)} of ${number(ran)} from followers in this block (${Math.floor(100 * kept / ran)} %)`],
    known("stateRoot") && ["State root", h("span", { class: "mono" }, short(known("stateRoot"))), ` in log entry ${number(known("blockLogIndex"))}, ${checked}`],
  ]);
}

function parts({ build, builderId, transactionCount }) {
  const reason = build.localReason && transactionCount ? `: ${localReason(build.localReason)}` : "";
  if (!build.parts.length) return h("p", { class: "quiet" }, `Node ${builderId} ran all transactions${reason}.`);
  return h("p", {}, build.parts.map((part, index) => [index ? ", " : "", h("i", { class: "dot", style: { "--c": colour(part.nodeId) } }),
    `node ${part.nodeId} ran ${number(part.transactionCount)}`,
    part.keptCount < part.transactionCount && ` (${number(part.keptCount)} kept)`]));
}

/** Steps as bars, each where the one before ended. */
function waterfall(steps, nodeId) {
  const total = steps.reduce((sum, [, us]) => sum + us, 0) || 1;
  let before = 0;
  return h("div", { class: "waterfall" }, steps.map(([name, us]) => {
    const style = { "--c": colour(nodeId), "margin-left": `${(100 * before) / total}%`, width: `${(100 * us) / total}%` };
    before += us;
    return [h("span", {}, name), h("span", {}, h("div", { class: "bar", style })), h("span", { class: "n quiet" }, span(us))];
  }));
}

const STEPS = [
  ["received", "request received"], ["admitted", "accepted"], ["begun", "waited for a block"], ["inBlock", "picked"], ["executed", "executed"],
  ["rooted", "state root"], ["proposed", "proposed"], ["committed", "stored by a majority"], ["applied", "visible"],
];

/** What each member saw, by its own clock. */
function way(timelines) {
  const told = timelines.filter(({ stages, nodeId, builderId }) => stages.received !== null || nodeId === builderId);
  return (told.length ? told : timelines.slice(0, 1)).map(({ stages, nodeId, builderId }) => {
    const seen = STEPS.filter(([key]) => stages[key] !== null && stages[key] !== undefined);
    const steps = seen.slice(1).map(([key, name], index) => [name, stages[key] - stages[seen[index][0]]]);
    const part = [stages.received !== null && "received the request", nodeId === builderId && "built the block"].filter(Boolean).join(" and ");
    return [h("p", {}, h("i", { class: "dot", style: { "--c": colour(nodeId) } }), `Node ${nodeId} ${part || "followed"}`), waterfall(steps, nodeId)];
  });
}

/** The tree of calls, as deep and long as a person can follow. */
function calls(trace, names) {
  let left = CALLS_SHOWN;
  const branch = (one) => {
    if (--left < 0) return null;
    const decoded = one.type.startsWith("CREATE") ? null : decodeCall(one.input, names, one.to);
    const result = decoded && !one.error && one.output && decodeResult(decoded, one.output);
    const words = call(decoded, names, one.type.startsWith("CREATE") ? "new contract" : one.input.length > 2 ? h("span", { class: "mono" }, short(one.input, 12)) : ether(BigInt(one.value ?? 0)));
    const inner = (one.calls ?? []).map(branch).filter(Boolean);
    return h("li", {}, h("div", {}, h("small", {}, `${one.type} `), one.to ? contractLink(one.to, names) : "", " ", words,
      decoded && BigInt(one.value ?? 0) > 0n ? ` with ${ether(BigInt(one.value))}` : "",
      result?.length > 0 && [" → (", values(result, names), ")"],
      one.error && h("span", { class: "failed" }, ` ${reason(one.output, one.error, names, one.to)}`), h("small", {}, ` ${number(int(one.gasUsed))} gas`)),
    inner.length > 0 && h("ol", {}, inner));
  };
  const tree = h("ol", { class: "calls" }, branch(trace));
  return left < 0 ? [tree, h("p", { class: "quiet" }, `The first ${CALLS_SHOWN} calls are shown.`)] : tree;
}

/** A row for the list of latest blocks. */
export function blockRow(block, now) {
  const all = block.build?.parts?.length ? block.build.parts : [{ nodeId: block.builderId, transactionCount: 1 }];
  const bar = all.map((part) => h("i", { style: { "--c": colour(part.nodeId), flex: part.transactionCount } }));
  const who = all.map((part) => (part.nodeId ? `node ${part.nodeId}` : "a consensus client's payload")).join(", ");
  const { build } = block;
  const took = build && build.cutUs + build.executeUs + build.rootUs + build.proposeUs + build.replicateUs;
  return h("tr", { onclick: () => (location.hash = `#/block/${block.number}`) },
    h("td", {}, h("a", { href: `#/block/${block.number}` }, number(block.number))), h("td", { class: "quiet", title: clock(block.at) }, age(now - block.at)),
    h("td", { class: "n" }, number(block.transactionCount)), h("td", { class: "n quiet" }, `${Math.round((100 * block.gasUsed) / (block.gasLimit || 1))} %`),
    h("td", { title: who }, h("div", { class: `parts ${block.transactionCount ? "" : "none"}` }, bar)), h("td", { class: "n quiet" }, span(took)));
}
