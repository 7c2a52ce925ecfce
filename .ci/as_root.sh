# Shell functions for the other scripts to source.

# `as_root COMMAND…` runs the command as root if that is possible without a password prompt, and fails otherwise.
as_root() {
    if [ "$(id -u)" = 0 ]; then
        DEBIAN_FRONTEND=noninteractive "$@"
    elif command -v sudo >/dev/null && sudo -n true 2>/dev/null; then
        sudo -n DEBIAN_FRONTEND=noninteractive "$@"
    else
        return 1
    fi
}

# `apt_install PACKAGE…` prints only errors. A freshly booted machine is often busy installing its own updates, so
# this waits for the dpkg lock, and uses the existing package lists if they cannot be refreshed.
apt_install() {
    as_root apt-get update -qq || true
    as_root apt-get install -y -qq --no-install-recommends -o DPkg::Lock::Timeout=300 "$@" >/dev/null
}
