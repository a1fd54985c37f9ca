// A static server for the example dApp.
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { createServer } from "node:http";

const CONTENT_TYPES = { "/dapp/index.html": "text/html", "/node_modules/ethers/dist/ethers.min.js": "text/javascript" };

/** Serves the dApp until the process exits, and returns the URL that connects it to the node at `rpcUrl`. */
export async function serveDapp(rpcUrl) {
  const server = createServer((request, response) => {
    const [path] = request.url.split("?");
    if (CONTENT_TYPES[path]) response.writeHead(200, { "content-type": CONTENT_TYPES[path] }).end(readFileSync(`../examples${path}`));
    else response.writeHead(404).end();
  }).listen(0, "127.0.0.1");
  await once(server, "listening");
  return `http://127.0.0.1:${server.address().port}/dapp/index.html?rpc=${rpcUrl}`;
}
