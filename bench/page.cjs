// Measures the live page's frame rate, and the CPU time of the member that serves it, with the page alternately open and closed.
// Usage: node page.cjs URL PID, for a member of a cluster under load. Needs Linux, playwright-core, and CHROMIUM naming the browser.
const fs = require("node:fs");
const { setTimeout: sleep } = require("node:timers/promises");
const { chromium } = require("playwright-core");

const [url, pid] = process.argv.slice(2);
const TURNS = 7;
const TURN_MS = 6000;

const median = (values) => values.sort((a, b) => a - b)[values.length >> 1];
// Nanoseconds that each thread of the member has run.
const threads = () => new Map(fs.readdirSync(`/proc/${pid}/task`).map((id) => [id, parseInt(fs.readFileSync(`/proc/${pid}/task/${id}/schedstat`, "utf8"))]));

async function percentOfCore() {
  const before = threads();
  await sleep(TURN_MS);
  return [...threads()].reduce((sum, [id, now]) => sum + now - (before.get(id) ?? 0), 0) / TURN_MS / 1e4;
}

// Runs in the page.
async function framesPerSecond(ms) {
  const first = await new Promise(requestAnimationFrame);
  let [frames, now] = [0, first];
  for (; now - first < ms; frames++) now = await new Promise(requestAnimationFrame);
  return (1000 * frames) / (now - first);
}

async function main() {
  const browser = await chromium.launch({ executablePath: process.env.CHROMIUM, args: ["--disable-background-networking", "--disable-component-update"] });
  const page = await browser.newPage({ viewport: { width: 1280, height: 860 } });
  await page.goto(url);
  await sleep(TURN_MS);
  const rates = [];
  for (let turn = 0; turn < TURNS; turn++) rates.push(await page.evaluate(framesPerSecond, TURN_MS / 2));
  await browser.close();
  console.log(`frames a second: ${median(rates).toFixed(1)}, at least ${Math.min(...rates).toFixed(1)}`);

  // Only the page's events are read here: a browser on the same cores would slow the member down.
  const [alone, watched] = [[], []];
  for (let turn = 0; turn < TURNS; turn++) {
    alone.push(await percentOfCore());
    const stop = new AbortController();
    const events = await fetch(`${url}/ui/events`, { signal: stop.signal });
    const read = events.body.pipeTo(new WritableStream()).catch(() => null);
    await sleep(1000);
    watched.push(await percentOfCore());
    stop.abort();
    await Promise.all([read, sleep(2000)]);
  }
  const more = median(watched.map((percent, turn) => percent - alone[turn]));
  console.log(`the member takes ${median(alone).toFixed(2)} % of a core, and ${more.toFixed(2)} % more while it is watched`);
}

main();
