// Prints every block once, in order, whatever becomes of single members.
// BLOCKS=N ends after N blocks.
import WebSocket from "ws";

const urls = (process.env.RPC_URLS ?? "http://127.0.0.1:8544").split(" ");
const last = Number(process.env.BLOCKS ?? Infinity);
const SILENCE_MS = 10_000; // a machine that lost its power does not close connections
let next; // the first block that is not printed yet
let printed = 0;

function listen(turn) {
  const socket = new WebSocket(urls[turn % urls.length].replace(/^http/, "ws"), { handshakeTimeout: 2000 });
  const waiting = new Map();
  let id = 0;
  const call = (method, ...params) => new Promise((resolve) => {
    waiting.set(++id, resolve);
    socket.send(JSON.stringify({ jsonrpc: "2.0", id, method, params }));
  });
  let silence;
  const heard = () => {
    clearTimeout(silence);
    silence = setTimeout(() => socket.terminate(), SILENCE_MS);
  };

  // Blocks that came between two connections are read; the subscription tells of new ones.
  let head = -1;
  let isPrinting = false;
  async function print(number) {
    head = Math.max(head, number);
    next ??= head;
    if (isPrinting) return;
    isPrinting = true;
    for (; next <= head; next++) {
      const block = await call("eth_getBlockByNumber", `0x${next.toString(16)}`, false);
      console.log(`block ${next}: ${block.transactions.length} transactions, from ${urls[turn % urls.length]}`);
      if (++printed >= last) process.exit(0);
    }
    isPrinting = false;
  }

  socket.on("open", async () => {
    heard();
    await call("eth_subscribe", "newHeads");
    print(Number(await call("eth_blockNumber")));
  });
  socket.on("message", (data) => {
    heard();
    const { id, result, method, params } = JSON.parse(data);
    if (method === "eth_subscription") return print(Number(params.result.number));
    waiting.get(id)?.(result);
    waiting.delete(id);
  });
  socket.on("error", () => {}); // `close` follows
  socket.on("close", () => {
    clearTimeout(silence);
    setTimeout(() => listen(turn + 1), 100);
  });
}
listen(0);
