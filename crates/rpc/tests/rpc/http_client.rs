//! A minimal HTTP client, which lets the tests see a response's exact status, headers and body.

use serde_json::{Value, json};
use std::net::SocketAddr;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

/// An HTTP and JSON-RPC client of one server. It opens a new connection for each request.
#[derive(Clone, Copy)]
pub(crate) struct RawHttpClient {
    pub(crate) addr: SocketAddr,
}

/// An HTTP response: its status code, raw head and body.
pub(crate) struct HttpResponse {
    pub(crate) status: u16,
    pub(crate) head: String,
    pub(crate) body: String,
}

impl HttpResponse {
    pub(crate) fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_else(|_| panic!("JSON: {}", self.body))
    }

    /// Returns the value of a header. Names are compared case-insensitively.
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        let lines = self.head.lines().filter_map(|line| line.split_once(": "));
        lines.filter(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value).next()
    }
}

impl RawHttpClient {
    pub(crate) fn new(addr: SocketAddr) -> Self {
        Self { addr }
    }

    /// Sends a request with only these headers, `Content-Length` and `Connection: close`.
    pub(crate) async fn send(
        &self,
        method: &str,
        path: &str,
        headers: &str,
        body: &str,
    ) -> HttpResponse {
        let length = body.len();
        let headers = format!("{headers}Content-Length: {length}\r\n");
        self.send_raw(&format!(
            "{method} {path} HTTP/1.1\r\n{headers}Connection: close\r\n\r\n{body}"
        ))
        .await
    }

    /// Sends a raw HTTP request, and reads the response until the server closes the connection.
    pub(crate) async fn send_raw(&self, request: &str) -> HttpResponse {
        let mut stream = TcpStream::connect(self.addr).await.expect("connect");
        stream.write_all(request.as_bytes()).await.expect("send");
        let mut response = Vec::new();
        stream.read_to_end(&mut response).await.expect("receive");
        let response = String::from_utf8(response).expect("text");
        let (head, body) = response.split_once("\r\n\r\n").expect("a head and a body");
        let status = head.split(' ').nth(1).and_then(|code| code.parse().ok()).expect("a status");
        HttpResponse { status, head: head.to_owned(), body: body.to_owned() }
    }

    pub(crate) async fn get(&self, path: &str) -> HttpResponse {
        self.send("GET", path, "Host: localhost\r\n", "").await
    }

    pub(crate) async fn post(&self, body: &str) -> HttpResponse {
        let headers = "Host: localhost\r\nContent-Type: application/json\r\n";
        self.send("POST", "/", headers, body).await
    }

    /// Calls a method, and returns the JSON-RPC response after checking and removing `jsonrpc` and
    /// `id`.
    pub(crate) async fn call_raw(&self, method: &str, params: Value) -> Value {
        let request = json!({"jsonrpc": "2.0", "id": 1, "method": method, "params": params});
        let response = self.post(&request.to_string()).await;
        assert_eq!(response.status, 200, "{}", response.body);
        let mut response = response.json();
        let fields = response.as_object_mut().expect("an object");
        assert_eq!(fields.remove("jsonrpc"), Some(json!("2.0")));
        assert_eq!(fields.remove("id"), Some(json!(1)));
        response
    }

    /// Calls a method that must succeed, and returns its result.
    pub(crate) async fn call(&self, method: &str, params: Value) -> Value {
        let response = self.call_raw(method, params).await;
        response.get("result").unwrap_or_else(|| panic!("{method}: {response}")).clone()
    }

    /// Calls a method that must fail, and returns its error object.
    pub(crate) async fn call_error(&self, method: &str, params: Value) -> Value {
        let response = self.call_raw(method, params).await;
        response.get("error").unwrap_or_else(|| panic!("{method}: {response}")).clone()
    }

    /// Calls a method that must fail, and returns its error code and message.
    pub(crate) async fn error_code_and_message(
        &self,
        method: &str,
        params: Value,
    ) -> (i64, String) {
        let error = self.call_error(method, params).await;
        let text = error["message"].as_str().expect("a message").to_owned();
        (error["code"].as_i64().expect("a code"), text)
    }
}
