//! The script host's connection to the node, from which it receives jobs and reads the state.

use super::{AccountAnswer, Message, read_line, write_line};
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

/// The script host's connection to the node. As a database, it requests each value from the node.
#[derive(Clone)]
pub(super) struct Node(Rc<RefCell<Pipes>>);

/// The streams from and to the node.
type Pipes = (Box<dyn BufRead>, Box<dyn Write>);

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Node")
    }
}

/// The error of a script host whose node has stopped responding.
#[derive(Debug, thiserror::Error)]
#[error("the node is gone")]
pub(super) struct PipeError;

impl DBErrorMarker for PipeError {}

impl Node {
    pub(super) fn new(input: Box<dyn BufRead>, output: Box<dyn Write>) -> Self {
        Self(Rc::new(RefCell::new((input, output))))
    }

    pub(super) fn receive<T: DeserializeOwned>(&self) -> Option<T> {
        read_line(&mut self.0.borrow_mut().0)
    }

    pub(super) fn send(&self, message: &impl Serialize) -> Result<(), PipeError> {
        write_line(&mut self.0.borrow_mut().1, message).map_err(|_| PipeError)
    }

    fn ask<T: DeserializeOwned>(&self, request: Message) -> Result<T, PipeError> {
        self.send(&request)?;
        self.receive().ok_or(PipeError)
    }
}

impl DatabaseRef for Node {
    type Error = PipeError;

    fn basic_ref(&self, address: Address) -> Result<Option<AccountInfo>, PipeError> {
        let account: AccountAnswer = self.ask(Message::Account(address))?;
        Ok(account.map(|(balance, nonce, code_hash)| AccountInfo {
            balance,
            nonce,
            code_hash,
            code: None,
            ..AccountInfo::default()
        }))
    }

    fn code_by_hash_ref(&self, code_hash: B256) -> Result<Bytecode, PipeError> {
        self.ask::<Bytes>(Message::Code(code_hash)).map(Bytecode::new_raw)
    }

    fn storage_ref(&self, address: Address, slot: U256) -> Result<U256, PipeError> {
        self.ask(Message::Storage(address, slot))
    }

    fn block_hash_ref(&self, number: u64) -> Result<B256, PipeError> {
        self.ask(Message::BlockHash(number))
    }
}
