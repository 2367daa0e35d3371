#!/bin/bash
# Expected: OpenSSL's manual describes the session id context as a setting for servers. So one function that prepares
#   the contexts of both sides may set it, and a client ignores it.
# Instead: a TLS 1.3 client that has one refuses the server's acceptance of its own pre-shared key, with "attempt to
#   reuse session in different context". The server sees only the alert "illegal parameter".
# Seen with: OpenSSL 3.0.20 (Debian 12's libssl3).
# For users of an HA agent: members of a store that is protected by a shared key cannot connect, and both sides have
#   an error that looks like a wrong password.
# Needs: a C compiler, and apt with Debian 12's packages.
set -euo pipefail
T=$(mktemp -d)
trap 'rm -rf "$T"' EXIT
cd "$T"
apt-get -qq -o APT::Sandbox::User=root download {libssl3,libssl-dev}=3.0.20-1~deb12u2
for package in *.deb; do dpkg -x "$package" .; done
cat >probe.c <<'C'
#include <openssl/err.h>
#include <openssl/ssl.h>
#include <string.h>
static unsigned server_key(SSL *s, const char *name, unsigned char *key, unsigned room) {
    memset(key, 7, 32);
    return 32;
}
static unsigned client_key(SSL *s, const char *hint, char *name, unsigned length, unsigned char *key, unsigned room) {
    strcpy(name, "member");
    return server_key(s, name, key, room);
}
int main(void) {
    for (int has_context = 0; has_context < 2; has_context++) {
        SSL_CTX *context = SSL_CTX_new(TLS_method());
        SSL_CTX_set_min_proto_version(context, TLS1_3_VERSION);
        SSL *client = SSL_new(context), *server = SSL_new(context);
        SSL_set_psk_client_callback(client, client_key);
        SSL_set_psk_server_callback(server, server_key);
        SSL_set_session_id_context(server, (const unsigned char *)"store", 5);
        if (has_context) SSL_set_session_id_context(client, (const unsigned char *)"store", 5);
        BIO *near, *far;
        BIO_new_bio_pair(&near, 0, &far, 0);
        SSL_set_bio(client, near, near);
        SSL_set_bio(server, far, far);
        SSL_connect(client);
        SSL_accept(server);
        const char *result = SSL_connect(client) == 1 ? "connected" : ERR_reason_error_string(ERR_get_error());
        printf("client %s a context: %s\n", has_context ? "with" : "without", result);
    }
}
C
lib=$T/usr/lib/x86_64-linux-gnu
cc probe.c -Iusr/include -Iusr/include/x86_64-linux-gnu -L"$lib" -lssl -lcrypto -o probe
LD_LIBRARY_PATH=$lib ./probe | tee seen
if grep -q 'without a context: connected' seen && grep -q 'with a context: attempt to reuse session' seen; then
    echo "AS DESCRIBED"
else
    echo "CHANGED"
    exit 1
fi
