require("@nomicfoundation/hardhat-ethers");

const [url] = (process.env.RPC_URLS ?? "http://127.0.0.1:8544").split(" ");

module.exports = {
  solidity: "0.8.30",
  networks: {
    // The accounts of `blockraft devnet`. Everybody has this phrase.
    blockraft: { url, accounts: { mnemonic: "test test test test test test test test test test test junk" } },
  },
};
