// Puts the page together: events come in, the moment that is looked at is drawn.

import { Figures, Map, Members, Partitions, Stages, rates, summary } from "./cluster.js";
import { clock, fill, h, put, span } from "./dom.js";
import { Feed, History } from "./feed.js";
import { Lookup, blockRow, meaning } from "./lookup.js";
import { showRequestShares } from "./shares.js";
import { Timeline } from "./timeline.js";
import { LatestTransactions } from "./transactions.js";
import { WalletBar } from "./wallet.js";

const $ = (id) => document.getElementById(id);
const BLOCKS_SHOWN = 8;
const isCalm = matchMedia("(prefers-reduced-motion: reduce)");

const past = new History();
const view = { time: null, isPaused: false, ticked: 0 };
const pick = (id) => (location.hash = `#/node/${id}`);
const figures = new Figures($("figures"));
const map = new Map($("map"), pick);
const partitions = new Partitions({ section: $("partitions"), rule: $("partitions-rule"), cells: $("cells"), legend: $("owners") });
const stages = new Stages($("stages"));
const members = new Members($("members"), pick);
const timeline = new Timeline($("timeline"), $("scale"), past, (block) => (location.hash = `#/block/${block.number}`));
const moment = () => view.time ?? Date.now();

const feed = new Feed(
  (report) => {
    const { unwindCount } = past;
    past.add(report, Date.now());
    if (past.unwindCount !== unwindCount && $("details").open) route();
    if (view.time === null) draw();
  },
  (connected) => {
    if (!connected) $("link").className = "failing";
    if (connected) wallet.detect();
    else put($("link"), "looking for a member…");
    draw();
  },
  () => location.reload(),
);
const wallet = new WalletBar($("wallet"), (method, params, key) => feed.send(method, params, key));
const lookup = new Lookup($("details"), feed, past, () => past.frameAt(moment()), $("wallet").elements.key);
const transactions = new LatestTransactions($("transactions"), (...call) => feed.call(...call));
showRequestShares($("shares"));

// The page's own address is the one that the user can reach, and it may be the cluster address.
put($("rpc-url"), new URL(".", location.href).href.replace(/\/$/, ""));
$("copy").addEventListener("click", async () => {
  getSelection().selectAllChildren($("rpc-url"));
  // Browsers offer the clipboard only on loopback and HTTPS. Elsewhere the URL stays selected.
  const isCopied = await navigator.clipboard?.writeText($("rpc-url").textContent).then(() => true, () => false);
  put($("copy"), isCopied ? "Copied" : "Selected");
  setTimeout(() => put($("copy"), "Copy"), 1500);
});

let shown = "";
function draw() {
  const time = moment();
  timeline.draw(time, !view.isPaused && !isCalm.matches);
  const frame = past.frameAt(time);
  if (!frame) return;
  const isLost = view.time === null && !feed.connected;
  const { health, headline, detail } = isLost
    ? { health: "failing", headline: `Node ${frame.nodeId} is unreachable.`, detail: "Looking for another member…" }
    : summary(frame);
  put($("headline"), headline);
  put($("detail"), detail);
  $("sentence").className = health;
  if (feed.connected) $("link").className = health;
  put($("chain"), `chain ${frame.chainId}`);
  if (feed.connected) put($("link"), `seen by node ${frame.nodeId}`);
  const rate = rates(past.blocks, time);
  figures.update(frame, rate);
  map.update(frame);
  partitions.update(frame, rate.last);
  // What changes all the time is read in peace.
  const second = `${frame.leader} ${frame.nodeId} ${Math.floor(time / 1000)}`;
  if (second !== shown) {
    stages.update(frame);
    members.update(frame);
  }
  shown = second;
  if (feed.connected) transactions.update(frame, time, view.isPaused);
  drawBlocks(time, rate.last, frame.head);
  drawElections(time);
  drawReplay(time);
}

let drawn = "";
let drawnUnwindCount = 0;
function drawBlocks(time, last, head) {
  const key = `${last?.hash} ${Boolean(last?.build)} ${Math.floor(time / 1000)}`;
  // Rows stay while the keyboard is on one of them, unless they were unwound.
  if (drawnUnwindCount === past.unwindCount && (key === drawn || $("blocks").querySelector(":focus-visible"))) return;
  drawnUnwindCount = past.unwindCount;
  drawn = key;
  const end = past.blocks.lastIndexOf(last) + 1;
  const rows = past.blocks.slice(Math.max(0, end - BLOCKS_SHOWN), end).reverse().map((block) => blockRow(block, time));
  const note = head > 0 ? "No recent blocks." : "No blocks yet. Send a transaction to mine the first one.";
  fill($("blocks"), rows.length ? rows : h("tr", {}, h("td", { colspan: 6, class: "quiet" }, note)));
}

let told = "";
function drawElections(time) {
  const seen = past.elections.filter((one) => one.from !== null && one.at <= time).slice(-6).reverse();
  const key = JSON.stringify(seen);
  if (key === told) return;
  told = key;
  const gap = (one) => (one.blockGapMs === null ? "no block since then" : ["no blocks for ", h("strong", {}, span(one.blockGapMs * 1000))]);
  const item = (one) => h("li", { "data-term": one.term }, `Node ${one.to} took over from node ${one.from}`,
    h("div", {}, `${clock(one.at)}, term ${one.term}: no leader heard for ${span(one.silenceMs * 1000)}, `, gap(one)));
  fill($("elections"), seen.length ? seen.map(item) : h("li", { class: "none" }, "None so far. Stop the leader to see an election."));
}

const slider = $("moment");
function drawReplay(time) {
  const now = Date.now();
  const start = Math.min(past.start, now - 1000);
  slider.min = Math.floor(start);
  slider.max = now;
  if (view.time === null || document.activeElement !== slider || !view.isPaused) slider.value = time;
  $("live").setAttribute("aria-pressed", view.time === null);
  put($("pause"), view.isPaused ? "▶" : "❚❚");
  $("pause").setAttribute("aria-label", view.isPaused ? "Go on" : "Pause");
  const words = view.time === null ? "now" : `${Math.round((now - time) / 1000)} s ago`;
  put($("moment-text"), words);
  slider.setAttribute("aria-valuetext", words);
}

function goTo(time, isPaused = view.isPaused) {
  const now = Date.now();
  view.time = time >= now - 400 && !isPaused ? null : Math.max(past.start, Math.min(time, now));
  view.isPaused = isPaused && view.time !== null;
  view.ticked = performance.now();
  draw();
}

slider.addEventListener("input", () => goTo(Number(slider.value), view.isPaused));
$("live").addEventListener("click", () => goTo(Infinity, false));
const pause = () => (view.isPaused ? goTo(view.time, false) : goTo(moment(), true));
$("pause").addEventListener("click", pause);

/** Time goes on in a replay, and where no events come. */
setInterval(() => {
  const now = performance.now();
  if (view.time !== null && !view.isPaused) view.time += now - view.ticked;
  view.ticked = now;
  if (document.hidden || view.isPaused) return;
  if (view.time !== null || !feed.connected) draw();
}, 250);

function setTheme(theme) {
  if (theme) document.documentElement.dataset.theme = theme;
  timeline.recolour();
}
function changeTheme() {
  const isDark = getComputedStyle(document.documentElement).colorScheme === "dark"
    || (!document.documentElement.dataset.theme && matchMedia("(prefers-color-scheme: dark)").matches);
  const theme = isDark ? "light" : "dark";
  try { localStorage.setItem("theme", theme); } catch { /* Private windows may refuse. */ }
  setTheme(theme);
}
try { setTheme(localStorage.getItem("theme")); } catch { /* As above. */ }
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => timeline.recolour());
$("theme").addEventListener("click", changeTheme);

$("search").addEventListener("submit", (event) => {
  event.preventDefault();
  const target = meaning($("query").value);
  $("query").setCustomValidity(target ? "" : "Enter a block number, a contract's name, or a whole hash, address or revert data that begins with 0x");
  if (!target) return $("query").reportValidity();
  $("query").value = "";
  location.hash = target;
});
$("query").addEventListener("input", () => $("query").setCustomValidity(""));

addEventListener("keydown", (event) => {
  if (event.ctrlKey || event.metaKey || event.altKey || event.target.matches("input, button, a") && event.key === " ") return;
  if (event.target.matches("input:not([type=range])")) return;
  const keys = { "/": () => $("query").focus(), " ": pause, l: () => goTo(Infinity, false), t: changeTheme };
  const act = keys[event.key.toLowerCase()];
  if (!act || $("details").open) return;
  event.preventDefault();
  act();
});

const route = () => lookup.show(location.hash);
addEventListener("hashchange", route);
route();
