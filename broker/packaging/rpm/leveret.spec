# The RPMs `leveret` and `leveret-rabbitmq-server`. build-package stages their files and defines the
# macros `package_*` and `staged`. The scriptlets call the scripts of the Debian package.

%global debug_package %{nil}
%global __os_install_post %{nil}
%global _build_id_links none
%global _binary_filedigest_algorithm 8
%global _rpmfilename %%{NAME}-%%{VERSION}-%%{RELEASE}.%%{ARCH}.rpm
%global run_script DPKG_MAINTSCRIPT_PACKAGE=%{package_name} /usr/libexec/leveret

Name: %{package_name}
Version: %{package_version}
Release: 1
Summary: %{package_summary}
License: Apache-2.0
Group: System Environment/Daemons
Packager: %{package_maintainer}
Requires: coreutils shadow-utils util-linux
Recommends: ca-certificates
Conflicts: rabbitmq-server
%if "%{name}" != "leveret"
Conflicts: leveret
Provides: rabbitmq-server
%endif

%description
%{package_description}

%install
cp -a %{staged}/. %{buildroot}

# Marks an upgrade for postinst. The argument of posttrans depends on the version of rpm.
%pre
if [ "$1" -gt 1 ]; then
    touch /run/leveret-upgrade
fi

# Like RabbitMQ's RPM, `leveret-rabbitmq-server` does not enable its unit. Deployment tools rely on
# that: they write the first user into the configuration before the first start.
%if "%{name}" == "leveret"
%post
if [ "$1" -eq 1 ]; then
    %{run_script}/postinst enable
fi
%endif

# This runs after a replaced RabbitMQ has stopped, and after its empty directories were deleted.
%posttrans
%{run_script}/postinst configure %{version}

%preun
if [ "$1" -eq 0 ]; then
    %{run_script}/prerm erase
fi

%postun
if [ -d /run/systemd/system ]; then
    systemctl daemon-reload || :
fi

%files
%license /usr/share/licenses/%{name}
%doc /usr/share/doc/leveret
%doc /usr/share/man/man1/*
/usr/bin/leveret
/usr/bin/leveret-bench
/usr/sbin/*
/usr/lib/systemd/system/*
/usr/libexec/leveret
/usr/share/bash-completion/completions/leveret
/usr/share/fish/vendor_completions.d/leveret.fish
/usr/share/zsh/site-functions/_leveret
%if "%{name}" == "leveret"
/usr/lib/ocf/resource.d/leveret
# postinst sets the group. rpm would reset it in an upgrade, and lock the running node out.
%ghost %dir %attr(0750, root, root) %verify(not group) /etc/leveret
%config(noreplace) /etc/leveret/leveret.conf
%else
/usr/lib/rabbitmq
%endif
