use super::*;
use crate::Buffer;
use crate::connection::{self, ReadOutcome, ReceivePool, control_frame, wait};
use crate::stream::Stream;
use crate::wire::{Frame, Kind};
use rustix::event::{PollFd, PollFlags};
use std::collections::VecDeque;
use std::net::{Shutdown, TcpListener};
use std::thread::{JoinHandle, spawn};

const TOKEN: &str = "golden plover, grey plover";
const TIMEOUT: Duration = Duration::from_secs(30);

fn sockets() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    (client, listener.accept().unwrap().0)
}

fn await_socket(socket: &TcpStream, events: PollFlags) {
    let mut sources = [PollFd::new(socket, events)];
    wait(&mut sources, TIMEOUT);
    assert!(!sources[0].revents().is_empty(), "the connection has stalled");
}

/// Reads one byte without blocking in the socket, as the listener reads a hello.
fn serve(socket: TcpStream) -> JoinHandle<(Stream, io::Result<usize>)> {
    socket.set_nonblocking(true).unwrap();
    let tls = TlsSession::accept(&socket, TOKEN).unwrap();
    let mut stream = Stream::new(socket, Some(tls));
    spawn(move || {
        loop {
            match stream.read(&mut [0]) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    await_socket(&stream.socket, PollFlags::IN)
                }
                outcome => return (stream, outcome),
            }
        }
    })
}

/// Returns the client and the server, which has not yet read the `early` bytes that came with the hello.
fn streams((client, server): (TcpStream, TcpStream), early: &[u8]) -> [Stream; 2] {
    let server = serve(server);
    let tls = TlsSession::connect(&client, TOKEN).unwrap();
    let mut client = Stream::new(client, Some(tls));
    client.write_all(&[&[1], early].concat()).and_then(|()| client.flush()).unwrap();
    let (server, outcome) = server.join().unwrap();
    assert_eq!(outcome.unwrap(), 1);
    server
        .socket
        .set_nonblocking(false)
        .and_then(|()| server.socket.set_read_timeout(Some(TIMEOUT)))
        .unwrap();
    [client, server]
}

fn frame(length: usize) -> Frame {
    let bytes: Vec<u8> = (0..length).map(|index| (index % 251) as u8).collect();
    Frame { body: Buffer::from(&bytes[..]).into(), ..control_frame(Kind::Data, 0, 1, vec![7]) }
}

#[test]
fn frames_arrive_in_both_directions_through_full_socket_buffers() {
    let lengths = [0, 5, 3_000_000, 900, 16_384 - 41, MAX_CHUNK_BYTES - 41, 1, 2_000_000, 3];
    let exchange = move |stream: Stream| {
        rustix::net::sockopt::set_socket_send_buffer_size(&stream.socket, 100_000).unwrap();
        let mut connection = connection::Connection::new(stream).unwrap();
        let (mut pool, mut ready) = (ReceivePool::default(), VecDeque::new());
        lengths.iter().for_each(|length| connection.push(frame(*length)).unwrap());
        connection.read_frames(&mut pool, &mut ready).unwrap();
        while ready.len() < lengths.len() || connection.is_writing() {
            let (socket, events) = connection.interest();
            await_socket(&socket, events);
            connection.flush().unwrap();
            assert_ne!(connection.read_frames(&mut pool, &mut ready).unwrap(), ReadOutcome::Closed);
        }
        assert!(
            ready.iter().zip(lengths).all(|(found, length)| found.body.bytes() == frame(length).body.bytes())
        );
        connection
    };
    drop(
        streams(sockets(), &[])
            .map(|stream| spawn(move || exchange(stream)))
            .map(|thread| thread.join().unwrap()),
    );
}

#[test]
fn frames_that_came_with_the_hello_precede_the_end_of_the_stream() {
    let [client, server] = streams(sockets(), &frame(10).encode().unwrap().repeat(2));
    drop(client);
    let mut connection = connection::Connection::new(server).unwrap();
    let (mut pool, mut ready) = (ReceivePool::default(), VecDeque::new());
    await_socket(connection.stream(), PollFlags::IN);
    assert_eq!((connection.read_frames(&mut pool, &mut ready).unwrap(), ready.len()), (ReadOutcome::Data, 2));
    assert_eq!(connection.read_frames(&mut pool, &mut ready).unwrap(), ReadOutcome::Closed);
}

#[test]
fn a_reader_that_has_stopped_writing_receives_everything() {
    let [mut client, mut server] = streams(sockets(), &[]);
    server.socket.shutdown(Shutdown::Write).unwrap();
    let writer = spawn(move || client.write_all(&vec![7; 600_000]).and_then(|()| client.flush()));
    assert_eq!(server.read_to_end(&mut Vec::new()).unwrap(), 600_000);
    writer.join().unwrap().unwrap();
}

#[test]
fn a_failed_write_leaves_nothing_to_poll_for() {
    let [client, _server] = streams(sockets(), &[]);
    client.socket.shutdown(Shutdown::Write).unwrap();
    let mut connection = connection::Connection::new(client).unwrap();
    assert!(connection.push(frame(1)).is_err() && !connection.is_writing());
}

#[test]
fn wrong_token_and_plaintext_are_rejected() {
    let (client, server) = sockets();
    let first_server = serve(server);
    let error = TlsSession::connect(&client, "golden plover, ringed plover").unwrap_err().to_string();
    assert!(error.contains("token") && !error.contains("golden"), "{error}");
    let (mut client, server) = sockets();
    client.write_all(&[7; 1000]).unwrap();
    for (mut server, outcome) in [first_server, serve(server)].map(|thread| thread.join().unwrap()) {
        assert!(outcome.is_err() && server.read(&mut [0]).is_err() && server.write(b"secret").is_err());
    }
}

#[test]
fn a_forged_record_is_an_error() {
    let [mut client, mut server] = streams(sockets(), &[]);
    client.socket.write_all(&[&[23, 3, 3, 0, 40][..], &[7; 40]].concat()).unwrap();
    assert_eq!(server.read(&mut [0]).unwrap_err().kind(), ErrorKind::InvalidData);
}

#[test]
fn traffic_is_encrypted_and_may_be_fragmented() {
    let ((client, mut client_side), (mut server_side, server)) = (sockets(), sockets());
    let captured = spawn(move || {
        let (mut reply_source, mut reply_sink) =
            (server_side.try_clone().unwrap(), client_side.try_clone().unwrap());
        spawn(move || io::copy(&mut reply_source, &mut reply_sink));
        server_side.set_nodelay(true).unwrap();
        let (mut captured, mut chunk) = (Vec::new(), [0; 3]);
        while let Ok(count @ 1..) = client_side.read(&mut chunk) {
            captured.extend_from_slice(&chunk[..count]);
            server_side.write_all(&chunk[..count]).unwrap();
        }
        captured
    });
    let [client, mut server] = streams((client, server), b"ringed plover");
    let mut received = [0; 13];
    server.read_exact(&mut received).unwrap();
    assert_eq!(&received, b"ringed plover");
    drop((client, server));
    let captured = String::from_utf8_lossy(&captured.join().unwrap()).into_owned();
    assert!(
        captured.len() > 100 && !captured.contains("plover"),
        "neither the message nor the token should be visible"
    );
}
