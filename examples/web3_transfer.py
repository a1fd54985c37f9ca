"""A transfer signed here and sent to any member."""

import os

from web3 import HTTPProvider, Web3

URL = os.environ.get("RPC_URLS", "http://127.0.0.1:8544").split()[0]
# The first development account. Everybody has this key.
KEY = os.environ.get("PRIVATE_KEY", "0xac0974bec39a17e36ba4a6b4d238ff944bacb478cbed5efcae784d7bf4f2ff80")

w3 = Web3(HTTPProvider(URL))
account = w3.eth.account.from_key(KEY)
transaction = {
    "chainId": w3.eth.chain_id,
    "nonce": w3.eth.get_transaction_count(account.address, "pending"),
    "to": "0x70997970C51812dc3A010C7d01b50e0d17dc79C8",
    "value": Web3.to_wei(1, "gwei"),
    "gas": 21_000,
    "maxFeePerGas": 2 * w3.eth.gas_price,
    "maxPriorityFeePerGas": w3.eth.max_priority_fee,
}
signed = account.sign_transaction(transaction)
# If the answer is lost, the same bytes may be sent again, to any member: they count once.
sent = w3.eth.send_raw_transaction(signed.raw_transaction)
receipt = w3.eth.wait_for_transaction_receipt(sent, poll_latency=0.1)
print(f"status {receipt['status']} in block {receipt['blockNumber']}, paid {receipt['gasUsed'] * receipt['effectiveGasPrice']} wei")
