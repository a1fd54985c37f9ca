// @ts-nocheck: this file has no type annotations, and checked files import it.
// The reports of one member, and their history. If that member stops responding, the page follows another.

import { sleep } from "./dom.js";

export const METHOD_NOT_FOUND = -32601;
const FRAME_COUNT_MAX = 2400;
const BLOCK_COUNT_MAX = 8000;
/** The silence after which a member counts as lost, ms. */
const SILENCE_MAX = 1800;
const WATCH_INTERVAL = 300;
const GUEST_RETRY_INTERVAL = 5000;
/** How long after the loss of a member calls wait for another, ms. */
const RECONNECT_WAIT = 10_000;
/** How often a call above its key's rate is repeated, once a second. */
const RATE_RETRY_COUNT_MAX = 20;
const UNKNOWN_KEY = "This page needs a valid key in its address. Its key may have been revoked.";

export const needsGroup = (group) => `This needs a key that allows “${group}”.`;

/** The received reports, blocks and elections. */
export class History {
  frames = [];
  blocks = [];
  elections = [];
  /** How often known blocks were unwound. */
  unwindCount = 0;

  add(report, seenAt) {
    const { blocks, elections, ...frame } = report;
    frame.at = seenAt;
    // Clocks of nodes differ from the browser's: times of blocks are moved to it.
    const shift = seenAt - report.unixMs;
    for (const block of blocks) this.#addBlock({ ...block, at: block.appliedUnixMs + shift, via: report.nodeId });
    frame.transactionBlocks = (report.transactionBlocks ?? []).map((block) => ({ ...block, at: block.appliedUnixMs + shift }));
    // An unwind shows in the head before another block arrives.
    frame.head = report.members.find((member) => member.id === report.nodeId)?.node?.blockNumber ?? this.blocks.at(-1)?.number ?? 0;
    if (frame.head < this.frames.at(-1)?.head) this.unwindCount++;
    this.#dropFrom(frame.head + 1);
    for (const election of elections) this.#addElection({ ...election, at: election.unixMs + shift });
    this.frames.push(frame);
    this.#thin();
  }

  /** Records that nothing is known about the members from now on. */
  addLoss(at) {
    const last = this.frames.at(-1);
    if (!last) return;
    const members = last.members.map((member) => ({ ...member, node: null, lag: null, heardMs: null, roundTripUs: null }));
    this.frames.push({ ...last, at, members, leader: null, partitionMap: undefined, isLost: true });
  }

  #addBlock(block) {
    const known = this.blocks.findLastIndex((other) => other.number === block.number);
    if (known >= 0 && this.blocks[known].hash === block.hash) {
      this.blocks[known].build ??= block.build;
      return;
    }
    this.#dropFrom(block.number);
    const last = this.blocks.at(-1);
    if (last && block.at < last.at) block.at = last.at;
    this.blocks.push(block);
    if (this.blocks.length > BLOCK_COUNT_MAX) this.blocks.splice(0, BLOCK_COUNT_MAX / 8);
  }

  /** Drops the blocks from a number on, because they were unwound. */
  #dropFrom(number) {
    const kept = this.blocks.findLastIndex((block) => block.number < number) + 1;
    if (kept < this.blocks.length) this.unwindCount++;
    this.blocks.length = kept;
  }

  /** Keeps the first report of an election, and adds its gap from a later one. */
  #addElection(election) {
    const known = this.elections.find((other) => other.term === election.term);
    if (!known) this.elections.push(election);
    else if (known.blockGapMs === null && election.blockGapMs !== null) {
      Object.assign(known, { blockGapMs: election.blockGapMs, lastBlock: election.lastBlock });
    }
    this.elections.sort((a, b) => a.term - b.term);
  }

  /** Keeps one frame a second of those older than a minute. */
  #thin() {
    const { frames } = this;
    if (frames.length <= FRAME_COUNT_MAX) return;
    const recent = frames.at(-1).at - 60_000;
    let second = 0;
    this.frames = frames.filter((frame) => {
      const own = Math.floor(frame.at / 1000);
      const keep = frame.at > recent || own !== second;
      second = own;
      return keep;
    });
    if (this.frames.length > FRAME_COUNT_MAX) this.frames.splice(0, FRAME_COUNT_MAX / 8);
  }

  /** The cluster as it was seen at a time: the last frame before it, or the first of all. */
  frameAt(time) {
    let [low, high] = [0, this.frames.length];
    while (low < high) {
      const middle = (low + high) >> 1;
      if (this.frames[middle].at <= time) low = middle + 1;
      else high = middle;
    }
    return this.frames[Math.max(0, low - 1)];
  }

  get start() {
    return Math.min(this.frames[0]?.at ?? Infinity, this.blocks[0]?.at ?? Infinity);
  }
}

const isLoopback = (host) => /^(127\.|localhost$|\[::1\]$)/.test(host);

/** The URL of a member. A loopback address means the machine that serves this page, not the viewer's. */
function memberUrl({ rpcAddr }) {
  const [, host, port] = /^(.*):(\d+)$/.exec(rpcAddr) ?? [];
  return `${location.protocol}//${isLoopback(host) && !isLoopback(location.hostname) ? `${location.hostname}:${port}` : rpcAddr}/`;
}

/**
 * Follows a node, and another member of its cluster when it is silent. A browser opens only six connections to a host, so the tabs of one
 * address share the stream of the oldest.
 */
export class Feed {
  /** Where calls go: the node that is followed. */
  base = new URL(".", location.href).href;
  connected = false;
  /** Why the page's own address refuses the events, if it does. */
  refusal = null;
  /** Whether the page may make calls, but not read reports. */
  isGuest = false;
  /** The key in the page's address, with its slash; empty without one. */
  keyPath = /[^/]*\/$/.exec(new URL(this.base).pathname)[0].replace(/^\/$/, "");
  #home = this.base;
  #tabs = new BroadcastChannel(this.#home);
  #rank = Date.now() + Math.random();
  #isListening = false;
  /** Ends the reads from a member that is lost. One that is paused never responds. */
  #reads = new AbortController();
  #source = null;
  /** The time since the last report, ms. It is counted in ticks, so that a busy browser does not blame the node. */
  #silence = 0;
  #reconnection = null;
  #endReconnection = null;
  #others = [];
  #turn = 0;
  /** The Raft ids of the members in the last report, which no other cluster has; null before the first. */
  #raftIds = null;

  /** `onreplaced` is called when the page's own address serves another cluster. */
  constructor(onreport, onchange, onreplaced) {
    Object.assign(this, { onreport, onchange, onreplaced });
    this.#tabs.onmessage = ({ data: { report, base, rank } }) => {
      // Only the first event of a tab's own stream has the recent blocks.
      if (!this.connected || rank > this.#rank || !this.#isOwnCluster(report, base)) return;
      this.#close();
      this.#isListening = true;
      this.#accept(report, base);
    };
    // A reverse proxy may serve the page below a path, which is no key. Above a key, there is a node.
    if (this.keyPath) fetch(new URL("../livez", this.#home)).then(({ ok }) => ok || (this.keyPath = ""), () => {});
    this.#open(this.#home);
    setInterval(() => this.#watch(), WATCH_INTERVAL);
  }

  #close() {
    this.#source?.close();
    this.#source = null;
    this.#isListening = false;
    this.#silence = 0;
  }

  #open(base) {
    this.#close();
    const source = new EventSource(new URL("ui/events", base));
    this.#source = source;
    source.onmessage = (event) => {
      const report = JSON.parse(event.data);
      if (!this.#isOwnCluster(report, base)) {
        if (base === this.#home) this.onreplaced();
        return this.#next();
      }
      this.#tabs.postMessage({ report, base, rank: this.#rank });
      this.#accept(report, base);
    };
    source.onerror = () => {
      if (this.#source !== source) return;
      if (base === this.#home) this.#findRefusal();
      this.#next();
    };
  }

  #accept(report, base) {
    this.#silence = 0;
    this.#raftIds = report.raftIds ?? this.#raftIds ?? [];
    this.#others = report.members.map(memberUrl);
    this.base = base;
    this.#turn = 0;
    this.refusal = null;
    this.isGuest = false;
    this.onreport(report);
    if (!this.connected) this.#change(true);
  }

  /** An event source does not tell why it has failed. */
  async #findRefusal() {
    const response = await fetch(new URL("ui/events", this.#home), { signal: AbortSignal.timeout(SILENCE_MAX) }).catch(() => null);
    const reason = [403, 503].includes(response?.status) && await response.text().catch(() => "");
    if (response?.ok) response.body.cancel();
    // JSON is a forwarder's error for a cluster that is down.
    this.refusal = response?.status === 401 ? UNKNOWN_KEY : /^\w/.test(reason || "") ? reason : null;
    this.isGuest = response?.status === 403 && this.refusal !== null;
    if (!this.isGuest) return;
    this.base = this.#home;
    this.#endReconnection?.();
  }

  /** Whether every address has been tried since the last report. */
  get hasTriedAll() {
    return this.#turn > this.#others.length + 1;
  }

  /** A member that has not joined yet reports no ids, and is trusted only at the page's own address. */
  #isOwnCluster({ raftIds }, base) {
    if (!raftIds || !this.#raftIds?.length) return base === this.#home;
    return raftIds.some((id) => this.#raftIds.includes(id));
  }

  #change(connected) {
    this.connected = connected;
    if (connected) this.#endReconnection?.();
    else {
      this.#reads.abort();
      this.#reads = new AbortController();
      this.#reconnection = new Promise((resolve) => {
        this.#endReconnection = resolve;
        setTimeout(resolve, RECONNECT_WAIT);
      });
    }
    this.onchange(connected);
  }

  #watch() {
    this.#silence += WATCH_INTERVAL;
    if (this.#silence <= SILENCE_MAX || (this.isGuest && !this.#source)) return;
    // The tab that had the stream may have been closed.
    if (this.#isListening) this.#open(this.base);
    else this.#next();
  }

  /** Tries the members in turn, after this page's own address, which may be a cluster address that has failed over. */
  #next() {
    if (this.connected) this.#change(false);
    this.#close();
    if (this.isGuest) return setTimeout(() => this.#source ?? this.#open(this.#home), GUEST_RETRY_INTERVAL);
    const all = [...new Set([this.#home, ...this.#others.map((url) => url + this.keyPath)])];
    const base = all[this.#turn++ % all.length];
    setTimeout(() => this.#source ?? this.#open(base), this.hasTriedAll ? 500 : 150);
  }

  #id = 0;

  /** Makes a JSON-RPC call that only reads, and repeats it at the next member if its own is lost. */
  async call(method, ...params) {
    for (;;) {
      await this.#reconnection;
      const { signal } = this.#reads;
      try {
        return await this.send(method, params, "", signal);
      } catch (error) {
        if (!signal.aborted) throw error;
      }
    }
  }

  /** Makes a JSON-RPC call, optionally with a key that the user has entered. */
  async send(method, params, key, signal) {
    for (let attempt = 0; ; attempt++) {
      const response = await this.#post(JSON.stringify({ jsonrpc: "2.0", id: ++this.#id, method, params }), key, signal);
      if (response.status === 401) throw new Error(key ? "The test key is wrong." : UNKNOWN_KEY);
      const { result, error } = await response.json().catch(() => ({ error: { message: `The node responds with status ${response.status}.` } }));
      if (!error) return result;
      const group = error.data?.group;
      if (group) throw Object.assign(new Error(needsGroup(group)), { isRefusal: true });
      if (error.code === METHOD_NOT_FOUND) Object.assign(error, { message: `This node does not serve ${method}.`, isRefusal: true });
      if (response.status !== 429 || attempt === RATE_RETRY_COUNT_MAX) throw Object.assign(new Error(error.message), error);
      await sleep(1000);
    }
  }

  async #post(body, key, signal) {
    await this.#reconnection;
    // Another chain may listen where the lost member did.
    if (this.#raftIds && !this.connected && !this.isGuest) throw new Error(this.refusal ?? "No member of this cluster responds.");
    const headers = { "content-type": "application/json", ...(key && { authorization: `Bearer ${key}` }) };
    return fetch(this.base, { method: "POST", headers, body, signal }).catch(() => {
      throw new Error(`${new URL(this.base).host} does not respond.`);
    });
  }
}
