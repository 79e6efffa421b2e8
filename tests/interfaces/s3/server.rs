//! A node with the bucket `media`, and a minimal S3 client.

use std::convert::Infallible;
use std::path::PathBuf;
use std::time::SystemTime;

use aws_lc_rs::{digest, hmac};
use data_encoding::HEXLOWER;
use futures::TryStreamExt;
use hyper::HeaderMap;
use hyper::http::request::Parts;
use ratoon_client::Client;
use ratoon_harness::Ports;
use ratoon_model::types::{CollectionName, CreateTag, Grants, Name, Revision, ScanOptions, Write};
use ratoon_net::PrivateKey;

use crate::support::Cluster;

const CONTENT_SHA256: &str = "x-amz-content-sha256";
/// Web pages of this origin may call the node (CORS).
pub const ORIGIN: &str = "https://shop.example";

pub struct Server {
    /// An administrator's client of the native API.
    native: Client,
    address: String,
    cluster: Cluster,
    _ports: Ports,
}

pub struct S3Client {
    http: reqwest::Client,
    address: String,
    access_key: String,
    pub secret: String,
}

pub struct Response {
    status: u16,
    headers: HeaderMap,
    pub body: String,
}

impl Server {
    /// Also returns the client of an administrator.
    pub async fn start() -> (Server, S3Client) {
        let mut ports = Ports::default();
        let address = ports.draw().to_string();
        let cluster = Cluster::of_one(&[
            &format!("s3.listen={address}"),
            &format!("http.cors_origins={ORIGIN}"),
        ]);
        let native = Client::connect(&cluster.launcher.profile().unwrap()).unwrap();
        let server = Server { native, address, cluster, _ports: ports };
        let s3 = server.s3_client("admin").await;
        s3.ok("PUT /media", "").await;
        (server, s3)
    }

    pub async fn stop(mut self) {
        drop(self.native);
        tokio::task::spawn_blocking(move || self.cluster.stop(1)).await.unwrap();
    }

    /// Runs commands that must succeed, and returns their output.
    pub fn script(&self, commands: &str) -> String {
        tokio::task::block_in_place(|| crate::data::merges::script(&self.cluster, commands))
    }

    pub async fn create_client(&self, name: &str, grant: &str) -> S3Client {
        let request = PrivateKey::generate().unwrap().request().unwrap();
        let grants = Grants::parse(&[grant]).unwrap();
        self.native.create_client(&client_name(name), &grants, &request).await.unwrap();
        self.s3_client(name).await
    }

    pub async fn set_quota(&self, bytes_max: usize) {
        let request = ratoon_client::v1::ConfigureNamespaceRequest {
            namespace: "media".into(),
            quota_bytes: Some(bytes_max as u64),
            ..Default::default()
        };
        self.native.call(request).await.unwrap();
    }

    pub async fn create_tag(&self, collection: &str, tag: &str) {
        let collection = CollectionName::parse("media", collection).unwrap();
        let tag = Name::parse("tag", tag).unwrap();
        self.native
            .create_tag(&CreateTag { collection, tag, revision: Revision::Now })
            .await
            .unwrap();
    }

    pub async fn restore_tag(&self, collection: &str, tag: &str) {
        let collection = CollectionName::parse("media", collection).unwrap();
        let revision = Revision::Tag(Name::parse("tag", tag).unwrap());
        self.native.restore(&collection, revision).await.unwrap();
    }

    pub async fn drop_client(&self, name: &str) {
        let request = ratoon_client::v1::DropClientRequest { name: name.into(), session: None };
        self.native.call(request).await.unwrap();
    }

    /// Writes a plain record with the native API.
    pub async fn put_record(&self, collection: &str, key: &[u8], value: &str) {
        let collection = CollectionName::parse("media", collection).unwrap();
        self.native.put(&collection, key.to_vec(), value.to_owned()).await.unwrap();
    }

    /// Writes empty plain records in one batch.
    pub async fn put_records(&self, collection: &str, keys: impl Iterator<Item = Vec<u8>>) {
        let collection = CollectionName::parse("media", collection).unwrap();
        let writes = keys.map(|key| Write::put(&collection, key, ""));
        self.native.write(writes.collect::<Vec<_>>()).await.unwrap();
    }

    pub async fn create_collection(&self, name: &str) {
        self.native
            .create_collection(&CollectionName::parse("media", name).unwrap())
            .await
            .unwrap();
    }

    /// The number of records that hold uploads and parts.
    pub async fn count_pending(&self) -> usize {
        let collection = CollectionName::parse("media", "s3.uploads").unwrap();
        let records = self.native.scan(&collection, ScanOptions::default());
        records.try_collect::<Vec<_>>().await.unwrap().len()
    }

    pub fn pack_files(&self) -> Vec<PathBuf> {
        let entries = |path: PathBuf| path.read_dir().unwrap().map(|entry| entry.unwrap().path());
        entries(self.cluster.node(1).data.join("packs"))
            .filter(|path| path.is_dir())
            .flat_map(entries)
            .collect()
    }

    async fn s3_client(&self, name: &str) -> S3Client {
        let key = self.native.create_s3_key(&client_name(name)).await.unwrap();
        S3Client {
            http: reqwest::Client::builder().no_proxy().tls_certs_only([]).build().unwrap(),
            address: self.address.clone(),
            access_key: name.to_owned(),
            secret: key.secret_access_key,
        }
    }
}

impl S3Client {
    /// `head` has the format of `parse_head`.
    pub async fn send(&self, head: &str, body: &str) -> Response {
        let head = format!("{head}\ncontent-length: {}", body.len());
        self.transmit(self.signed(&head), body.to_owned().into()).await
    }

    /// Sends a request that must succeed.
    pub async fn ok(&self, head: &str, body: &str) -> Response {
        let response = self.send(head, body).await;
        assert_eq!(response.code(), "OK", "{head}: {}", response.body);
        response
    }

    pub async fn code(&self, head: &str, body: &str) -> String {
        self.send(head, body).await.code()
    }

    /// The body of a successful GET.
    pub async fn get(&self, uri: &str) -> String {
        self.ok(&format!("GET {uri}"), "").await.body
    }

    pub async fn send_without_length(&self, head: &str, body: &str) -> Response {
        let pieces = futures::stream::iter([Ok::<_, Infallible>(body.to_owned())]);
        self.transmit(self.signed(head), reqwest::Body::wrap_stream(pieces)).await
    }

    pub async fn send_unsigned(&self, head: &str) -> Response {
        self.transmit(parse_head(head), "".into()).await
    }

    /// Returns before the body is read.
    pub async fn begin_get(&self, uri: &str) -> reqwest::Response {
        self.begin(self.signed(&format!("GET {uri}")), "".into()).await
    }

    async fn begin(&self, head: Parts, body: reqwest::Body) -> reqwest::Response {
        let url = format!("http://{}{}", self.address, head.uri);
        self.http.request(head.method, url).headers(head.headers).body(body).send().await.unwrap()
    }

    async fn transmit(&self, head: Parts, body: reqwest::Body) -> Response {
        let response = self.begin(head, body).await;
        Response {
            status: response.status().as_u16(),
            headers: response.headers().clone(),
            body: response.text().await.unwrap(),
        }
    }

    /// Signature version 4, over all headers. The URI must be percent-encoded already.
    fn signed(&self, head: &str) -> Parts {
        let now = humantime::format_rfc3339_seconds(SystemTime::now()).to_string();
        let time = now.replace(['-', ':'], "");
        let head = format!("{head}\nhost: {}\nx-amz-date: {time}", self.address);
        let mut head = parse_head(&head);
        head.headers.entry(CONTENT_SHA256).or_insert("UNSIGNED-PAYLOAD".parse().unwrap());

        let mut names: Vec<_> = head.headers.keys().map(|name| name.as_str()).collect();
        names.sort();
        let value = |name: &str| header_text(&head.headers, name).unwrap();
        let lines: Vec<_> = names.iter().map(|name| format!("{name}:{}\n", value(name))).collect();
        let names = names.join(";");
        let query = canonical_query(head.uri.query().unwrap_or_default());
        let request = [
            head.method.as_str(),
            head.uri.path(),
            &query,
            &lines.concat(),
            &names,
            value(CONTENT_SHA256),
        ];

        let scope = format!("{}/us-east-1/s3/aws4_request", &time[..8]);
        let text = format!("AWS4-HMAC-SHA256\n{time}\n{scope}\n{}", sha256(&request.join("\n")));
        let secret = format!("AWS4{}", self.secret).into_bytes();
        let key = scope.split('/').fold(secret, |key, part| hmac_sha256(&key, part));
        let authorization = format!(
            "AWS4-HMAC-SHA256 Credential={}/{scope}, SignedHeaders={names}, Signature={}",
            self.access_key,
            HEXLOWER.encode(&hmac_sha256(&key, &text))
        );
        head.headers.insert("authorization", authorization.parse().unwrap());
        head
    }
}

impl Response {
    /// The S3 error code, or `OK`. An error without a body has only its status.
    pub fn code(&self) -> String {
        match self.status {
            200..300 => "OK".to_owned(),
            status => self.all("Code").pop().unwrap_or_else(|| status.to_string()),
        }
    }

    pub fn header(&self, name: &str) -> Option<&str> {
        header_text(&self.headers, name)
    }

    /// The texts of the XML elements with this name.
    pub fn all(&self, element: &str) -> Vec<String> {
        let end = format!("</{element}>");
        let rests: Vec<_> = self.body.split(&format!("<{element}>")).skip(1).collect();
        rests.iter().map(|rest| rest.split_once(&end).unwrap().0.to_owned()).collect()
    }

    pub fn one(&self, element: &str) -> String {
        let mut texts = self.all(element);
        assert_eq!(texts.len(), 1, "{element} in {}", self.body);
        texts.remove(0)
    }
}

pub fn sha256(text: &str) -> String {
    HEXLOWER.encode(digest::digest(&digest::SHA256, text.as_bytes()).as_ref())
}

fn hmac_sha256(key: &[u8], text: &str) -> Vec<u8> {
    hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), text.as_bytes()).as_ref().to_vec()
}

fn canonical_query(query: &str) -> String {
    let query = query.replace('/', "%2F");
    let pairs = query.split_terminator('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    let mut pairs: Vec<_> = pairs.collect();
    pairs.sort();
    pairs.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join("&")
}

fn client_name(name: &str) -> Name {
    Name::parse("client", name).unwrap()
}

/// Parses a line `METHOD URI`, and a line `name: value` for each header.
fn parse_head(text: &str) -> Parts {
    let mut lines = text.lines();
    let (method, uri) = lines.next().unwrap().split_once(' ').unwrap();
    let mut request = hyper::Request::builder().method(method).uri(uri);
    for line in lines {
        let (name, value) = line.split_once(':').unwrap();
        request = request.header(name, value.trim());
    }
    request.body(()).unwrap().into_parts().0
}

fn header_text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    str::from_utf8(headers.get(name)?.as_bytes()).ok()
}
