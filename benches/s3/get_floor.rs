//! A lower bound for a large GET, given the format of files: read the bytes from the page cache,
//! hash them with BLAKE3, and send them by TCP.
//!
//! It calls only the kernel and the libraries, and none of ratoon's code. The client is the same as
//! for the servers, because it takes about half of the CPU time. Nothing is authenticated or looked
//! up.

use std::fs::File;
use std::hint::black_box;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};

use ratoon_model::limits::FILE_CHUNK_BYTES;

/// Serves each GET with the file of `directory` that the last part of its path names, until the
/// benchmark exits.
pub fn serve(directory: PathBuf) -> io::Result<SocketAddr> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;
    std::thread::spawn(move || {
        // After an error here or in a connection, the client fails and reports that.
        while let Ok((connection, _)) = listener.accept() {
            let directory = directory.clone();
            std::thread::spawn(move || answer_all(&connection, &directory));
        }
    });
    Ok(address)
}

fn answer_all(connection: &TcpStream, directory: &Path) -> io::Result<()> {
    connection.set_nodelay(true)?;
    let mut requests = BufReader::new(connection);
    let mut buffer = vec![0; FILE_CHUNK_BYTES];
    while let Some(name) = next_name(&mut requests)? {
        send(File::open(directory.join(name))?, connection, &mut buffer)?;
    }
    Ok(())
}

/// Reads the head of a request. None: the client has closed the connection.
fn next_name(requests: &mut impl BufRead) -> io::Result<Option<String>> {
    let lines = requests.lines().take_while(|line| !line.as_ref().is_ok_and(String::is_empty));
    let head: Vec<String> = lines.collect::<io::Result<_>>()?;
    let path = head.first().and_then(|request_line| request_line.split(' ').nth(1));
    Ok(path.and_then(|path| path.rsplit('/').next()).map(str::to_owned))
}

fn send(mut file: File, mut connection: &TcpStream, buffer: &mut [u8]) -> io::Result<()> {
    let head = format!(
        "HTTP/1.1 200 OK\r\ncontent-length: {}\r\netag: \"0\"\r\n\
         last-modified: Thu, 01 Jan 1970 00:00:00 GMT\r\n\r\n",
        file.metadata()?.len()
    );
    connection.write_all(head.as_bytes())?;
    while let length @ 1.. = file.read(buffer)? {
        black_box(blake3::hash(&buffer[..length]));
        connection.write_all(&buffer[..length])?;
    }
    Ok(())
}
