// Preloaded into Alto, which has no flag for its address: binds its server to a free loopback port, and reports the port.
const { Server } = require("node:net");

const { listen } = Server.prototype;
Server.prototype.listen = function (_options, ...rest) {
  this.once("listening", () => process.send(this.address().port));
  return listen.call(this, { host: "127.0.0.1", port: 0 }, ...rest);
};
