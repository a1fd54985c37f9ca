//! A minimal HTTP/1.1 client for JSON-RPC. The load generator shares the machine with the node and
//! must cost less CPU than it, so each request is one write and responses are parsed in place.

use std::{
    fmt, io,
    str::FromStr,
    sync::{Arc, LazyLock},
    time::Duration,
};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::TcpStream,
    time::timeout,
};
use tokio_rustls::{
    TlsConnector,
    client::TlsStream,
    rustls::{ClientConfig, RootCertStore, pki_types::ServerName},
};

/// Maximum size of a response, in bytes.
const RESPONSE_BYTES_MAX: usize = 256 * 1024 * 1024;
/// Maximum size of a response's headers, in bytes.
const RESPONSE_HEAD_BYTES_MAX: usize = 64 * 1024;
/// Minimum free buffer space for each read from the socket, in bytes.
const READ_BUFFER_BYTES_MIN: usize = 16 * 1024;
const TLS_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(30);

/// The JSON-RPC address of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpEndpoint {
    uses_tls: bool,
    host: String,
    port: u16,
    path: String,
}

impl HttpEndpoint {
    /// Returns the endpoint of a port on the loopback interface.
    pub fn localhost(port: u16) -> Self {
        Self { uses_tls: false, host: "127.0.0.1".into(), port, path: "/".into() }
    }

    /// Returns the host and port to connect to.
    pub fn host_and_port(&self) -> (&str, u16) {
        (self.host.as_str(), self.port)
    }
}

impl fmt::Display for HttpEndpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.uses_tls { "https" } else { "http" };
        write!(f, "{scheme}://{}:{}{}", self.host, self.port, self.path)
    }
}

impl FromStr for HttpEndpoint {
    type Err = String;

    fn from_str(url: &str) -> Result<Self, String> {
        let (uses_tls, default_port, rest) = match url.split_once("://") {
            Some(("http", rest)) => (false, "80", rest),
            Some(("https", rest)) => (true, "443", rest),
            _ => return Err("the URL must start with http:// or https://".to_owned()),
        };
        let (authority, path) = match rest.find('/') {
            Some(slash) => rest.split_at(slash),
            None => (rest, "/"),
        };
        let (host, port) = authority.rsplit_once(':').unwrap_or((authority, default_port));
        let port = port
            .parse()
            .map_err(|_| format!("invalid port `{port}`: expected a number up to 65535"))?;
        Ok(Self { uses_tls, host: host.trim_matches(['[', ']']).into(), port, path: path.into() })
    }
}

/// A TCP connection, with or without TLS.
trait ByteStream: AsyncRead + AsyncWrite + fmt::Debug + Send + Sync + Unpin {}

impl ByteStream for TcpStream {}
impl ByteStream for TlsStream<TcpStream> {}

/// Runs the TLS handshake. It trusts the system's certificate authorities, or those in
/// `SSL_CERT_FILE`.
async fn start_tls(host: &str, socket: TcpStream) -> io::Result<TlsStream<TcpStream>> {
    static CONNECTOR: LazyLock<TlsConnector> = LazyLock::new(|| {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        let config = ClientConfig::builder().with_root_certificates(roots).with_no_client_auth();
        TlsConnector::from(Arc::new(config))
    });

    let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
    let handshake = Box::pin(CONNECTOR.connect(name, socket));
    timeout(TLS_HANDSHAKE_TIMEOUT, handshake).await?.map_err(|error| {
        let advice = "check that the port serves HTTPS, and name a private CA in SSL_CERT_FILE";
        io::Error::new(error.kind(), format!("the TLS handshake failed: {error}; {advice}"))
    })
}

/// A keep-alive HTTP connection. It must not be used again after an error.
#[derive(Debug)]
pub struct HttpConnection {
    stream: Box<dyn ByteStream>,
    /// Request head up to the value of Content-Length.
    request_prefix: Vec<u8>,
    /// The request being written.
    request_buffer: Vec<u8>,
    /// Bytes received so far for the current response.
    response_buffer: Vec<u8>,
    /// The reassembled body of a chunked response.
    reassembled_body: Vec<u8>,
    is_closing: bool,
}

/// How the length of a response body is determined.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum HttpBodyFraming {
    ContentLength(usize),
    Chunked,
}

/// The fields of a response's headers that the client needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct HttpResponseHead {
    len: usize,
    status: u16,
    body_framing: HttpBodyFraming,
    is_closing: bool,
}

impl HttpConnection {
    /// Opens a connection.
    pub async fn open(endpoint: &HttpEndpoint) -> io::Result<Self> {
        Self::open_with_headers(endpoint, "").await
    }

    /// Opens a connection that adds the `header` lines to every request.
    pub(crate) async fn open_with_headers(
        endpoint: &HttpEndpoint,
        header: &str,
    ) -> io::Result<Self> {
        let HttpEndpoint { uses_tls, host, port, path } = endpoint;
        let socket = TcpStream::connect(endpoint.host_and_port()).await?;
        socket.set_nodelay(true)?;
        let stream: Box<dyn ByteStream> = if *uses_tls {
            let encrypted = start_tls(host, socket).await?;
            Box::new(encrypted)
        } else {
            Box::new(socket)
        };

        let head = format!(
            "POST {path} HTTP/1.1\r\nHost: {host}:{port}\r\n{header}Content-Type: application/json\r\nContent-Length: "
        );
        Ok(Self {
            stream,
            request_prefix: head.into_bytes(),
            request_buffer: Vec::new(),
            response_buffer: Vec::new(),
            reassembled_body: Vec::new(),
            is_closing: false,
        })
    }

    /// Returns whether the node announced that it closes the connection after the last response.
    pub fn is_closing(&self) -> bool {
        self.is_closing
    }

    /// Posts `body` and returns the response body. A status other than 200 is an error that
    /// includes the response text.
    pub async fn post(&mut self, body: &[u8]) -> io::Result<&[u8]> {
        self.request_buffer.clear();
        self.request_buffer.extend_from_slice(&self.request_prefix);
        self.request_buffer.extend_from_slice(body.len().to_string().as_bytes());
        self.request_buffer.extend_from_slice(b"\r\n\r\n");
        self.request_buffer.extend_from_slice(body);
        self.stream.write_all(&self.request_buffer).await?;
        self.stream.flush().await?;
        self.response_buffer.clear();
        let head = self.read_head().await?;
        self.is_closing = head.is_closing;
        let body = match head.body_framing {
            HttpBodyFraming::ContentLength(len) => {
                if len > RESPONSE_BYTES_MAX {
                    return Err(invalid_data_error("the HTTP response exceeds the size limit"));
                }
                let end = head.len + len;
                self.response_buffer.reserve(end.saturating_sub(self.response_buffer.len()));
                while self.response_buffer.len() < end {
                    self.read_more().await?;
                }
                &self.response_buffer[head.len..end]
            }
            HttpBodyFraming::Chunked => {
                self.read_chunks(head.len).await?;
                &self.reassembled_body
            }
        };
        if head.status != 200 {
            let text = String::from_utf8_lossy(&body[..body.len().min(500)]).into_owned();
            return Err(io::Error::other(format!("HTTP status {}: {text}", head.status)));
        }
        Ok(body)
    }

    async fn read_head(&mut self) -> io::Result<HttpResponseHead> {
        loop {
            if let Some(head) = parse_response_head(&self.response_buffer)? {
                return Ok(head);
            }
            if self.response_buffer.len() > RESPONSE_HEAD_BYTES_MAX {
                return Err(invalid_data_error("the HTTP response headers exceed the size limit"));
            }
            self.read_more().await?;
        }
    }

    async fn read_chunks(&mut self, mut offset: usize) -> io::Result<()> {
        self.reassembled_body.clear();
        loop {
            let line_len = loop {
                match self.response_buffer[offset..].windows(2).position(|pair| pair == b"\r\n") {
                    Some(len) => break len,
                    None => self.read_more().await?,
                }
            };
            let len = parse_chunk_len(&self.response_buffer[offset..offset + line_len])?;
            if self.reassembled_body.len() + len > RESPONSE_BYTES_MAX {
                return Err(invalid_data_error("the HTTP response exceeds the size limit"));
            }
            let start = offset + line_len + 2;
            let end = start + len + 2;
            while self.response_buffer.len() < end {
                self.read_more().await?;
            }
            if len == 0 {
                return Ok(());
            }
            self.reassembled_body.extend_from_slice(&self.response_buffer[start..start + len]);
            offset = end;
        }
    }

    async fn read_more(&mut self) -> io::Result<()> {
        self.response_buffer.reserve(READ_BUFFER_BYTES_MIN);
        match self.stream.read_buf(&mut self.response_buffer).await? {
            0 => Err(io::ErrorKind::UnexpectedEof.into()),
            _ => Ok(()),
        }
    }
}

fn invalid_data_error(text: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, text)
}

/// Parses the response headers, or returns `None` if they are incomplete.
fn parse_response_head(input: &[u8]) -> io::Result<Option<HttpResponseHead>> {
    let Some(len) = input.windows(4).position(|four| four == b"\r\n\r\n") else {
        return Ok(None);
    };
    let text = std::str::from_utf8(&input[..len])
        .map_err(|_| invalid_data_error("the HTTP response headers are not ASCII"))?;
    let mut lines = text.split("\r\n");
    let status = lines
        .next()
        .and_then(|line| line.strip_prefix("HTTP/1.")?.split(' ').nth(1)?.parse().ok())
        .ok_or_else(|| invalid_data_error("the response is not HTTP/1.x"))?;
    let mut head = HttpResponseHead {
        len: len + 4,
        status,
        body_framing: HttpBodyFraming::ContentLength(0),
        is_closing: false,
    };
    for (name, value) in lines.filter_map(|line| line.split_once(':')) {
        let value = value.trim();
        if name.eq_ignore_ascii_case("content-length") {
            let len =
                value.parse().map_err(|_| invalid_data_error("Content-Length is not a number"))?;
            head.body_framing = HttpBodyFraming::ContentLength(len);
        } else if name.eq_ignore_ascii_case("transfer-encoding") {
            head.body_framing = HttpBodyFraming::Chunked;
        } else if name.eq_ignore_ascii_case("connection") {
            head.is_closing = value.eq_ignore_ascii_case("close");
        }
    }
    Ok(Some(head))
}

fn parse_chunk_len(line: &[u8]) -> io::Result<usize> {
    std::str::from_utf8(line)
        .ok()
        .and_then(|line| usize::from_str_radix(line.split(';').next()?.trim(), 16).ok())
        .ok_or_else(|| invalid_data_error("the HTTP response has an invalid chunk length"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::TcpListener;

    /// Posts one request for each scripted response on a single connection, and returns the
    /// results.
    async fn post_to_scripted_server(
        responses: &'static [&'static [u8]],
    ) -> Vec<Result<String, String>> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = HttpEndpoint::localhost(listener.local_addr().unwrap().port());
        let server = async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut buffer = vec![0; 1024];
            for response in responses {
                assert!(stream.read(&mut buffer).await.unwrap() > 0);
                // A few bytes at a time: a response may be split anywhere.
                for part in response.chunks(7) {
                    stream.write_all(part).await.unwrap();
                    stream.flush().await.unwrap();
                }
            }
        };
        let client = async move {
            let mut connection = HttpConnection::open(&endpoint).await.unwrap();
            let mut results = Vec::new();
            for _ in responses {
                let result = connection.post(b"{}").await;
                results.push(match result {
                    Ok(body) => Ok(String::from_utf8(body.to_vec()).unwrap()),
                    Err(error) => Err(error.to_string()),
                });
            }
            results
        };
        tokio::join!(server, client).1
    }

    #[tokio::test]
    async fn fixed_length_and_chunked_responses_are_read_on_one_connection() {
        let found = post_to_scripted_server(&[
            b"HTTP/1.1 200 OK\r\ncontent-length: 5\r\n\r\nfirst",
            b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nsec\r\n3;x=1\r\nond\r\n0\r\n\r\n",
            b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n",
        ])
        .await;
        assert_eq!(found, [Ok("first".into()), Ok("second".into()), Ok(String::new())]);
    }

    #[tokio::test]
    async fn error_statuses_and_malformed_responses_are_errors() {
        let refused =
            post_to_scripted_server(&[b"HTTP/1.1 403 Forbidden\r\nContent-Length: 2\r\n\r\nno"])
                .await;
        assert_eq!(refused, [Err("HTTP status 403: no".into())]);
        let garbage = post_to_scripted_server(&[b"SSH-2.0-OpenSSH\r\n\r\n"]).await;
        assert_eq!(garbage, [Err("the response is not HTTP/1.x".into())]);
    }

    #[tokio::test]
    async fn https_url_starts_a_tls_handshake_and_reports_its_failure() {
        const TLS_HANDSHAKE_RECORD: u8 = 22;
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint: HttpEndpoint =
            format!("https://{}", listener.local_addr().unwrap()).parse().unwrap();
        let server = async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            stream.read_u8().await.unwrap()
        };

        let (first_byte, opened) = tokio::join!(server, HttpConnection::open(&endpoint));
        assert_eq!(first_byte, TLS_HANDSHAKE_RECORD);
        assert!(opened.unwrap_err().to_string().starts_with("the TLS handshake failed"));
    }

    #[test]
    fn benchmark_http_client_parses_endpoint_urls() {
        let endpoint =
            |text: &str| text.parse::<HttpEndpoint>().map(|endpoint| endpoint.to_string());
        for (text, expected) in [
            ("http://127.0.0.1:8545", Ok("http://127.0.0.1:8545/".to_owned())),
            ("http://node/rpc", Ok("http://node:80/rpc".to_owned())),
            ("https://node", Ok("https://node:443/".to_owned())),
            ("ws://node", Err("the URL must start with http:// or https://".to_owned())),
            ("http://node:x", Err("invalid port `x`: expected a number up to 65535".to_owned())),
        ] {
            assert_eq!(endpoint(text), expected, "{text}");
        }
    }
}
