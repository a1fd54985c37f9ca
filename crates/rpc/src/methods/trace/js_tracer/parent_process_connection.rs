//! The script host's connection to the node, from which it receives jobs and reads the state.

use super::{JsTracerAccountResponse, ScriptHostMessage, read_json_line, write_json_line};
use alloy_primitives::{Address, B256, Bytes, U256};
use revm::{
    DatabaseRef,
    database_interface::DBErrorMarker,
    state::{AccountInfo, Bytecode},
};
use serde::{Serialize, de::DeserializeOwned};
use std::{
    cell::RefCell,
    fmt,
    io::{BufRead, Write},
    rc::Rc,
};

/// The connection from the JavaScript tracer process to the node. As a database, it requests each
/// value from the node.
#[derive(Clone)]
pub(super) struct JsTracerNodeConnection(Rc<RefCell<JsTracerIoStreams>>);

/// The streams over which the JavaScript tracer process reads from and writes to the node.
type JsTracerIoStreams = (Box<dyn BufRead>, Box<dyn Write>);

impl fmt::Debug for JsTracerNodeConnection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Node")
    }
}

/// The error of the JavaScript tracer process whose node has stopped responding.
#[derive(Debug, thiserror::Error)]
#[error("the JavaScript tracer lost its connection to the node")]
pub(super) struct NodeDisconnectedError;

impl DBErrorMarker for NodeDisconnectedError {}

impl JsTracerNodeConnection {
    pub(super) fn new(input: Box<dyn BufRead>, output: Box<dyn Write>) -> Self {
        Self(Rc::new(RefCell::new((input, output))))
    }

    pub(super) fn receive<T: DeserializeOwned>(&self) -> Option<T> {
        read_json_line(&mut self.0.borrow_mut().0)
    }

    pub(super) fn send(&self, message: &impl Serialize) -> Result<(), NodeDisconnectedError> {
        write_json_line(&mut self.0.borrow_mut().1, message).map_err(|_| NodeDisconnectedError)
    }

    fn request<T: DeserializeOwned>(
        &self,
        request: ScriptHostMessage,
    ) -> Result<T, NodeDisconnectedError> {
        self.send(&request)?;
        self.receive().ok_or(NodeDisconnectedError)
    }
}

impl DatabaseRef for JsTracerNodeConnection {
    type Error = NodeDisconnectedError;

    fn basic_ref(&self, address: Address) -> Result<Option<AccountInfo>, NodeDisconnectedError> {
        let account: JsTracerAccountResponse = self.request(ScriptHostMessage::Account(address))?;
        Ok(account.map(|(balance, nonce, code_hash)| AccountInfo {
            balance,
            nonce,
            code_hash,
            code: None,
            ..AccountInfo::default()
        }))
    }

    fn code_by_hash_ref(&self, code_hash: B256) -> Result<Bytecode, NodeDisconnectedError> {
        self.request::<Bytes>(ScriptHostMessage::Code(code_hash)).map(Bytecode::new_raw)
    }

    fn storage_ref(&self, address: Address, slot: U256) -> Result<U256, NodeDisconnectedError> {
        self.request(ScriptHostMessage::Storage(address, slot))
    }

    fn block_hash_ref(&self, number: u64) -> Result<B256, NodeDisconnectedError> {
        self.request(ScriptHostMessage::BlockHash(number))
    }
}
