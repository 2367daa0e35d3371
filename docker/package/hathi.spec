# Packs the files that docker/scripts/package has prepared. The scriptlets are the scripts of the Debian package.

# The files stay as they are, and the package does not depend on the machine or on the time of the build.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none
%global _buildhost reproducible
%global use_source_date_epoch_as_buildtime 1
%global clamp_mtime_to_source_date_epoch 1
%global _build_name_fmt %%{NAME}-%%{VERSION}-%%{RELEASE}.%%{ARCH}.rpm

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
