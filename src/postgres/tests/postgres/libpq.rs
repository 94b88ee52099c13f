//! Connection strings and environment variables must have the same effect as they have on `psql`.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use tempfile::TempDir;

use self::Expected::{Encrypted, Fails, Plaintext, Refused};
use crate::servers::PrivateServer;
use crate::support::{address, options, psql};

const DATA: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../service/tests/data");
const DESCRIBE: &str = "select 'ssl=' || ssl, usename, datname, client_addr, client_dn, \
    replace(application_name, 'psql', 'stratalog') from pg_stat_ssl join pg_stat_activity using (pid)";
const HBA: &str = "local all all trust
    host all scram all scram-sha-256
    hostssl all certified all trust clientcert=verify-ca
    hostssl all tls_only all trust
    hostnossl all plain_only all trust
    host all postgres,\"a@b\" all trust";

#[derive(Debug)]
enum Expected {
    /// Both clients connect over TLS, with the same role, database and client certificate.
    Encrypted,
    /// Both clients connect without TLS, with the same role and database.
    Plaintext,
    /// Both clients fail, and our error contains this text.
    Fails(&'static str),
    /// `psql` may connect, but we refuse with an error that contains this text.
    Refused(&'static str),
}

struct Fixture {
    server: PrivateServer,
    /// The working and home directory of the clients.
    home: TempDir,
}

impl Fixture {
    fn start() -> Fixture {
        let fixture = Fixture { server: PrivateServer::start(), home: tempfile::tempdir().unwrap() };
        for name in ["root.pem", "server.pem", "server-v1.pem", "server.key", "client.pem", "client.key"] {
            fixture.write(name, &fs::read_to_string(Path::new(DATA).join(name)).unwrap(), 0o600);
        }
        let roles = ["scram", "certified", "tls_only", "plain_only", "\"a@b\""];
        fixture
            .server
            .sql(&roles.map(|role| format!("create user {role} superuser password 'a b:@';")).concat());
        fixture.install("pg_hba.conf", HBA);
        fixture.server.sql("select pg_reload_conf()");
        fixture
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.home.path().join(name)).unwrap()
    }

    fn write(&self, name: &str, text: &str, mode: u32) {
        let path = self.home.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, text).unwrap();
        fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
    }

    /// Creates a file in the data directory. The server writes it because it must own its key.
    fn install(&self, name: &str, text: &str) {
        let lines = format!("select unnest(string_to_array('{}', E'\\n'))", text.trim());
        self.server.sql(&format!("copy ({lines}) to program 'umask 077; cat > {name}'"));
    }

    fn set_file(&self, setting: &str, name: &str) {
        self.install(name, &self.read(name));
        self.server.set(setting, name);
    }

    fn enable_tls(&self) {
        self.set_file("ssl_cert_file", "server.pem");
        self.set_file("ssl_key_file", "server.key");
        self.set_file("ssl_ca_file", "root.pem");
        self.server.set("ssl", "on");
    }

    /// Tries each connection string and environment. A string that starts with `?` extends the server's URL.
    fn check(&self, cases: &[(&str, &str, Expected)]) {
        let port = self.server.sql("show port");
        let sockets = self.server.sql("show unix_socket_directories");
        let expand = |text: &str| text.replace("$PORT", &port).replace("$DIR", &sockets.replace('/', "%2F"));
        let mut mismatches = Vec::new();
        for (text, variables, expected) in cases {
            let prefix = if text.starts_with('?') { self.server.address.as_str() } else { "" };
            let text = format!("{prefix}{}", expand(text));
            let variables = expand(variables);
            let run = |command: &mut Command| {
                let variables = variables.split_terminator(';').map(|pair| pair.split_once('=').unwrap());
                command.current_dir(&self.home).env("HOME", self.home.path()).envs(variables);
                let output = command.output().unwrap();
                (output.status.success(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
            };
            let (has_finished, ours) = run(Command::new(std::env::current_exe().unwrap())
                .args(["--exact", "libpq::describe_connection", "--include-ignored", "--nocapture"])
                .envs([("TEST_POSTGRES", &self.server.address), ("TEST_ADDRESS", &text)]));
            let (has_connected, theirs) =
                run(psql(&text).args(["-wc", &format!("{DESCRIBE} where pid = pg_backend_pid()")]));
            let is_expected = match expected {
                Encrypted => theirs.starts_with("ssl=true") && ours.contains(&theirs),
                Plaintext => theirs.starts_with("ssl=false") && ours.contains(&theirs),
                Fails(reason) => !has_connected && ours.contains(reason),
                Refused(reason) => ours.contains(reason),
            };
            if !has_finished || !is_expected {
                mismatches
                    .push(format!("{text} {variables}: expected {expected:?}\npsql: {theirs}ours: {ours}"));
            }
        }
        assert!(mismatches.is_empty(), "{}", mismatches.concat());
    }
}

#[test]
#[ignore = "runs as a child process of another test"]
fn describe_connection() {
    let Ok(tested_address) = std::env::var("TEST_ADDRESS") else { return };
    match options("log").connect(&tested_address) {
        Ok(_ingest) => {
            let newest =
                format!("{DESCRIBE} where application_name <> 'psql' order by backend_start desc limit 1");
            psql(&format!("{}?sslmode=disable", address()))
                .env_clear()
                .args(["-c", &newest])
                .status()
                .unwrap();
        }
        Err(error) => {
            assert_eq!(error.kind(), stratalog::ErrorKind::InvalidArgument, "{error}");
            println!("{error}");
        }
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn addresses_and_passwords() {
    let fixture = Fixture::start();
    let passwords =
        "# comment\nother:*:*:*:wrong\n*:1:*:*:wrong\n127.0.0.1:*:postgres:scram:a b\\:@\n*:*:*:*:wrong";
    fixture.write("passwords", passwords, 0o600);
    fixture.write("public", passwords, 0o644);
    let no_tls = "does not support TLS";
    fixture.check(&[
        ("?", "", Plaintext),
        ("postgresql://postgres@127.0.0.1:1,localhost:$PORT?target_session_attrs=read-write", "", Plaintext),
        ("postgres://postgres@$DIR:$PORT/p%6Fstgres?sslmode=require", "", Plaintext),
        ("postgres:///postgres?host=$DIR&port=$PORT&user=a@b", "", Plaintext),
        (
            "postgres://",
            "PGHOST=127.0.0.1;PGPORT=$PORT;PGUSER=a@b;PGDATABASE=postgres;PGAPPNAME=x",
            Plaintext,
        ),
        ("postgres://postgres@127.0.0.1", "PGPORT=$PORT;PGHOST=db.invalid;PGUSER=nobody", Plaintext),
        ("hostaddr=127.0.0.1 port = $PORT user=scram password='a b:@' dbname=postgres", "", Plaintext),
        ("?host=db.invalid&hostaddr=127.0.0.1&application_name=a%20b", "", Plaintext),
        ("?connect_timeout=0&keepalives_idle=30&keepalives_count=3&tcp_user_timeout=90000", "", Plaintext),
        ("?options=-c%20work_mem%3D8MB&client_encoding=UTF8&target_session_attrs=primary", "", Plaintext),
        ("?", "PGOPTIONS=-c nonsense=1", Fails("nonsense")),
        ("?hostaddr=localhost", "", Fails("hostaddr")),
        ("?connect_timeout=soon", "", Fails("connect_timeout")),
        ("?target_session_attrs=standby", "", Fails("target_session_attrs")),
        ("postgres://scram:x@127.0.0.1:$PORT/postgres?pgbouncer=true", "", Fails("pgbouncer")),
        ("?", "PGSERVICE=production", Fails("PGSERVICE")),
        ("?", "PGGSSENCMODE=require", Fails("PGGSSENCMODE")),
        ("?password=x&requirepeer=postgres", "", Refused("requirepeer")),
        ("postgres://scram:a%20b%3A%40@127.0.0.1:$PORT/postgres", "PGPASSWORD=wrong", Plaintext),
        ("?user=scram", "PGPASSWORD=a b:@", Plaintext),
        ("?user=scram", "PGPASSFILE=passwords", Plaintext),
        ("?user=scram&passfile=passwords", "PGPASSWORD=wrong", Fails("authentication failed")),
        ("?user=scram&passfile=public", "", Fails("0600")),
        ("?user=scram", "", Fails("PGPASSWORD")),
        ("?sslmode=prefer", "PGSSLROOTCERT=root.pem", Plaintext),
        ("?sslmode=require", "", Fails(no_tls)),
        ("?ssl=true", "", Fails(no_tls)),
        ("?", "PGSSLMODE=require", Fails(no_tls)),
        ("?", "PGREQUIRESSL=1", Fails(no_tls)),
        ("?", "PGSSLMODE=verify-full;PGSSLROOTCERT=root.pem", Fails(no_tls)),
        ("?sslrootcert=root.pem", "", Refused(no_tls)),
    ]);
    fixture.write(".pgpass", passwords, 0o600);
    fixture.check(&[("?user=scram", "", Plaintext)]);
}

const UNTRUSTED: &str = "invalid peer certificate";
/// Connects to the server under a name that is not in its certificate.
const OTHER_NAME: &str = "?host=db.example.com&hostaddr=127.0.0.1";

#[test]
#[ignore = "needs PostgreSQL"]
fn tls_settings() {
    let fixture = Fixture::start();
    fixture.enable_tls();
    fixture.write("public.key", &fixture.read("client.key"), 0o644);
    fixture.check(&[
        ("?", "", Encrypted),
        ("?sslmode=allow", "", Plaintext),
        ("?sslmode=allow&user=tls_only", "", Encrypted),
        ("?sslmode=prefer&user=plain_only", "", Plaintext),
        ("?sslmode=require&user=plain_only", "", Fails("pg_hba.conf")),
        ("?sslmode=require&sslsni=0", "PGSSLMODE=disable", Encrypted),
        ("?sslmode=disable&ssl%6dode=require", "", Encrypted),
        ("?sslmode=disable", "PGSSLMODE=require;PGSSLROOTCERT=root.pem", Plaintext),
        ("?", "PGSSLMODE=disable", Plaintext),
        ("?", "PGSSLMODE=verify_full", Fails("invalid sslmode")),
        ("?sslmode=verify-full&sslrootcert=.%2Froot.pem", "PGGSSENCMODE=disable", Encrypted),
        (OTHER_NAME, "PGSSLMODE=require;PGSSLROOTCERT=root.pem", Encrypted),
        (OTHER_NAME, "PGSSLMODE=verify-ca;PGSSLROOTCERT=root.pem", Encrypted),
        (OTHER_NAME, "PGSSLMODE=verify-full;PGSSLROOTCERT=root.pem", Fails(UNTRUSTED)),
        ("?sslmode=require", "PGSSLROOTCERT=client.pem", Fails(UNTRUSTED)),
        ("?sslmode=verify-ca&sslrootcert=client.pem", "", Fails(UNTRUSTED)),
        ("?sslmode=verify-ca&sslrootcert=server.key", "", Fails("no PEM certificates")),
        ("?sslmode=verify-ca", "", Fails("needs a root certificate")),
        ("?", "PGSSLMODE=verify-full", Fails("needs a root certificate")),
        ("?sslmode=prefer&sslrootcert=client.pem", "", Refused(UNTRUSTED)),
        ("?sslmode=require&sslrootcert=missing.pem", "", Refused("missing.pem")),
        ("?sslmode=disable&sslrootcert=root.pem", "", Refused("conflicts")),
        ("?sslrootcert=root.pem", "PGSSLMODE=disable", Refused("conflicts")),
        // Before version 16, psql treats `system` as a missing file.
        ("?sslrootcert=system", "SSL_CERT_FILE=root.pem", Encrypted),
        ("?sslrootcert=system&sslmode=verify-full", "SSL_CERT_FILE=client.pem", Fails(UNTRUSTED)),
        ("?sslrootcert=system&sslmode=require", "", Refused("too weak")),
        ("?user=scram&sslmode=require&channel_binding=require", "PGPASSWORD=a b:@", Encrypted),
        ("?user=scram&sslmode=disable&channel_binding=require", "PGPASSWORD=a b:@", Fails("channel binding")),
        ("?", "PGCHANNELBINDING=require", Fails("channel binding")),
        ("?user=certified&sslcert=client.pem&sslkey=client.key", "", Encrypted),
        ("?user=certified", "PGSSLCERT=client.pem;PGSSLKEY=client.key", Encrypted),
        ("?user=certified", "", Fails("client certificate")),
        ("?user=certified&sslcert=client.pem", "", Fails("sslkey")),
        ("?user=certified&sslcert=client.pem&sslkey=public.key", "", Fails("0600")),
        ("?", "PGSSLCRL=revoked.pem", Refused("PGSSLCRL")),
        ("?", "PGSSLMINPROTOCOLVERSION=TLSv1.3", Refused("PGSSLMINPROTOCOLVERSION")),
        ("?sslnegotiation=direct", "", Fails("too weak")),
    ]);
    if fixture.server.sql("select current_setting('server_version_num')::int >= 170000") == "t" {
        fixture.check(&[("?sslnegotiation=direct&sslmode=require", "", Encrypted)]);
    }
    for (from, to) in
        [("root.pem", "root.crt"), ("client.pem", "postgresql.crt"), ("client.key", "postgresql.key")]
    {
        fixture.write(&format!(".postgresql/{to}"), &fixture.read(from), 0o600);
    }
    fixture.check(&[("?user=certified&sslmode=verify-full", "", Encrypted)]);
}

/// The commands in PostgreSQL's manual create certificates that web clients reject.
#[test]
#[ignore = "needs PostgreSQL"]
fn self_signed_and_v1_certificates() {
    let fixture = Fixture::start();
    fixture.enable_tls();
    fixture.set_file("ssl_cert_file", "server-v1.pem");
    fixture.check(&[
        ("?", "", Encrypted),
        ("?sslmode=require", "", Encrypted),
        ("?sslrootcert=root.pem", "", Refused("X.509 v3")),
    ]);

    let request = "req -new -x509 -key server.key -out self.pem -subj /CN=db.example.com".split(' ');
    assert!(Command::new("openssl").args(request).current_dir(&fixture.home).status().unwrap().success());
    fixture.set_file("ssl_cert_file", "self.pem");
    fixture.check(&[
        (OTHER_NAME, "PGSSLMODE=verify-full;PGSSLROOTCERT=self.pem", Encrypted),
        (OTHER_NAME, "PGSSLMODE=verify-full;PGSSLROOTCERT=root.pem", Fails(UNTRUSTED)),
        ("?sslmode=verify-ca&sslrootcert=self.pem", "", Encrypted),
        ("?sslmode=verify-full&sslrootcert=self.pem", "", Fails(UNTRUSTED)),
    ]);
}
