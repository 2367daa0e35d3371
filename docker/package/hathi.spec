# Packs the files that docker/scripts/package has prepared. The scriptlets are the scripts of the Debian package.

# The files stay as they are, and the package does not depend on the machine or on the time of the build.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none
%global _buildhost reproducible
%global use_source_date_epoch_as_buildtime 1
%global clamp_mtime_to_source_date_epoch 1
%define _build_name_fmt %%{NAME}-%%{VERSION}-%%{RELEASE}.%%{ARCH}.rpm

Name: hathi
Version: %{hathi_version}
Release: %{hathi_release}
Summary: High availability for PostgreSQL
License: Apache-2.0
Requires(pre): shadow-utils
Requires(post): coreutils
# The units call /bin/kill.
Requires: util-linux

%description
One agent beside each PostgreSQL server. The agents elect a leader, keep the
standbys following it, and answer load balancers. Configuration, REST API and
the records in the store are compatible with Patroni.

%package patroni
Summary: hathi in the place of Patroni
Requires(pre,preun): hathi >= %{version}-%{release}, procps-ng, findutils
Requires: hathi >= %{version}-%{release}

%description patroni
The programs patroni and patronictl, and the service patroni, run hathi with
Patroni's file. Removing this package brings Patroni back.

%install
cp -al %{_topdir}/files/. %{buildroot}

%pre
# The user that PostgreSQL's packages create, with their number, in case they are installed later.
getent group postgres >/dev/null || groupadd -r -g 26 postgres 2>/dev/null || groupadd -r postgres
getent passwd postgres >/dev/null || {
    set -- -r -M -g postgres -d /var/lib/pgsql -s /bin/bash -c "PostgreSQL Server" postgres
    useradd -u 26 "$@" 2>/dev/null || useradd "$@"
}

%post
set -- configure
%include %{_sourcedir}/postinst

%preun
# The argument is the number of versions that remain, so it is 0 only for a removal.
[ "$1" = 0 ] || exit 0
set -- remove
%include %{_sourcedir}/prerm

%postun
[ "$1" = 0 ] || exit 0
set -- purge
%include %{_sourcedir}/postrm

%pre patroni
# The argument is the number of versions after this step.
[ "$1" = 1 ] || exec /usr/lib/hathi/replace-patroni --links
/usr/lib/hathi/replace-patroni || exit
echo "The way back to Patroni is: dnf remove hathi-patroni"

%preun patroni
[ "$1" != 0 ] || exec /usr/lib/hathi/replace-patroni --undo

# rpm has no diversions. This runs after an upgrade of Patroni has written its programs, and before it restarts the service.
%triggerin patroni -- patroni
exec /usr/lib/hathi/replace-patroni --links

%triggerpostun patroni -- patroni
[ "$2" = 0 ] || exit 0
rm -f /usr/bin/patroni.before-hathi /usr/bin/patronictl.before-hathi
exec /usr/lib/hathi/replace-patroni --links

%files patroni

%files
%dir /etc/hathi
%config(noreplace) /etc/hathi/example.yml
/usr/bin/*
/usr/lib/hathi
/usr/lib/systemd/system/*
/usr/share/bash-completion/completions/*
/usr/share/fish/vendor_completions.d/*
/usr/share/zsh/site-functions/*
%doc /usr/share/doc/hathi
%doc /usr/share/man/man1/*
