#!/bin/bash
# Over TLS 1.3, pgjdbc reports a silent server only after twice its socketTimeout.
#
# Expected: with socketTimeout=4, a statement that gets no answer fails after 4 seconds, with or without TLS.
# Instead: it fails after 4 seconds without TLS and with TLS 1.2, but after 8 with TLS 1.3, which is what the driver and
#   the server choose by default. The exception is the same each time.
# Seen with: pgjdbc 42.5.5 of Debian 12 on OpenJDK 25.0.2, and by hand with 42.7.7 on OpenJDK 17.0.15.
#   The script needs micromamba, OpenSSL and PostgreSQL 15.
# For users of an HA agent: a session with a dead primary waits twice as long as its connection string says.
set -euo pipefail
T=$(mktemp -d) bin=/usr/lib/postgresql/15/bin port=$((20000 + RANDOM % 9000))
user=(); [ "$(id -u)" != 0 ] || user=(setpriv --reuid=postgres --regid=postgres --clear-groups)
trap '"${user[@]}" $bin/pg_ctl -s -D "$T/data" -m immediate stop; rm -rf "$T"' EXIT; trap 'exit 2' ERR
cd "$T"; chmod 777 .
apt-get -qq download 'libpostgresql-jdbc-java=42.5.*'; dpkg -x ./*.deb driver
micromamba create -qy -p "$T/jdk" -c conda-forge openjdk=25.0.2 >/dev/null
openssl rand -hex 16 >password; chmod 600 password; [ "$(id -u)" != 0 ] || chown postgres password
"${user[@]}" $bin/initdb -N -U postgres -A scram-sha-256 --pwfile password data >/dev/null
"${user[@]}" openssl req -new -x509 -nodes -subj /CN=localhost -keyout data/server.key -out data/server.crt 2>/dev/null
"${user[@]}" $bin/pg_ctl -s -D data -l log -o "-p $port -k $T -c ssl=on" start
cat >Wait.java <<'END'
public class Wait {
    public static void main(String[] url) throws Exception {
        var session = java.sql.DriverManager.getConnection(url[0], "postgres", System.getenv("PGPASSWORD"));
        long start = System.nanoTime();
        try {
            session.createStatement().execute("SELECT pg_sleep(15)");
        } catch (java.sql.SQLException error) {
            System.out.println(Math.round((System.nanoTime() - start) / 1e9) + " s, " + error.getCause());
        }
    }
}
END
expect() { # SECONDS SSLMODE PROTOCOL
    seen=$(PGPASSWORD=$(<password) jdk/bin/java "-Djdk.tls.client.protocols=$3" -cp driver/usr/share/java/postgresql.jar Wait.java \
        "jdbc:postgresql://127.0.0.1:$port/postgres?socketTimeout=4&sslmode=$2")
    echo "sslmode=$2, $3: $seen"
    [[ $seen == "$1 s, java.net.SocketTimeoutException"* ]] || { echo CHANGED; exit 1; }
}
dpkg -f ./*.deb Version
expect 4 disable TLSv1.3
expect 4 require TLSv1.2
expect 8 require TLSv1.3
echo AS DESCRIBED
