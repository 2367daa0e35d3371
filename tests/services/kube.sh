#!/bin/bash
# kube.sh DEST: builds a real kube-apiserver into DEST/kube-apiserver from Debian's source package of
# bookworm (some five CPU minutes, once). The compiler is bookworm's Go 1.19 on every release of Debian, because
# these sources depend on the layout of Go's maps. Nothing is installed.
# Needs dpkg-dev. Safe to run again: a server that is there is left alone.
set -euo pipefail
into=$(realpath -m "$1") here=$(cd "$(dirname "$0")" && pwd)
[ -x "$into/kube-apiserver" ] && exit 0

orig=b83c0780efb182d928dc63d46488a847f161f04e40a94b96bf5247dd671ecdfc
work=$into.new
rm -rf "$work"
mkdir -p "$work/sources/partial" "$work/gopath/src/k8s.io"
trap 'chmod -R u+w "$work" 2>/dev/null; rm -rf "$work"' EXIT

# shellcheck source=tests/services/get.sh
. "$here/get.sh" bookworm "$work/debian"
unpack golang-1.19-go golang-1.19-src golang-github-modern-go-reflect2-dev
sed 's/^deb /deb-src /' "$st/list" >"$work/sources.list"
sources=("${private[@]}" -o Dir::Etc::sourcelist="$work/sources.list" -o Dir::State::lists="$work/sources")
cd "$work"
apt-get "${sources[@]}" update
apt-get "${sources[@]}" source --download-only kubernetes
echo "$orig  $(echo kubernetes_*.orig.tar.gz)" | sha256sum -c -

tree=$work/gopath/src/k8s.io/kubernetes
dpkg-source --no-check -x kubernetes_*.dsc "$tree"
# The vendored reflect2 1.0.1 is older than the change of Go 1.18 to maps: with it the server starts,
# and panics in nearly every request once a Service exists. 1.0.2, which Debian has, is not.
vendored=$tree/vendor/github.com/modern-go/reflect2
rm -f "$vendored"/*.go "$vendored"/*.s
cp debian/usr/share/gocode/src/github.com/modern-go/reflect2/* "$vendored/"
rm -f "$vendored"/*_test.go

cd "$tree"
export GOROOT=$work/debian/usr/lib/go-1.19
export PATH=$GOROOT/bin:$PATH GOPATH=$work/gopath GO111MODULE=off CGO_ENABLED=0 GOFLAGS='' GOCACHE=$work/gocache
go build -o "$work/openapi-gen" k8s.io/kubernetes/vendor/k8s.io/kube-openapi/cmd/openapi-gen
# The one generated file that the source package lacks.
dirs=$(grep -rl --include='*.go' '+k8s:openapi-gen=' cmd pkg plugin staging/src/k8s.io |
    grep -vE '/(code-generator|sample-apiserver)/' | xargs -n1 dirname | sort -u |
    sed 's#^staging/src/#vendor/#; s#^#k8s.io/kubernetes/#' | paste -sd,)
mkdir -p pkg/generated/openapi
"$work/openapi-gen" -v 0 --logtostderr -i "$dirs" -p k8s.io/kubernetes/pkg/generated/openapi -O zz_generated.openapi \
    -h hack/boilerplate/boilerplate.generatego.txt -r "$work/violations.txt"
go build -ldflags '-s -w' -o "$work/kube-apiserver" k8s.io/kubernetes/cmd/kube-apiserver

mkdir -p "$into"
chmod 0755 "$work/kube-apiserver" "$into"
mv "$work/kube-apiserver" "$into/kube-apiserver"
