// Preloaded into EthereumJS: disables its peer-to-peer server, which would listen on every interface.
import { RlpxServer } from "./node_modules/@ethereumjs/client/dist/esm/src/net/server/rlpxserver.js";

RlpxServer.prototype.start = async () => true;
RlpxServer.prototype.bootstrap = async () => {};
