# Prints facts about this machine for survey.py, and changes nothing. It needs only a POSIX shell and standard tools.
# The caller sets $python, such as python3.14, and $caller, its own hostname.

fact() { printf 'taskd-fact %s=%s\n' "$1" "$2"; }
free_kib() {
    path=$1
    while [ ! -e "$path" ]; do path=$(dirname "$path"); done
    df -Pk "$path" | { read -r _ && read -r _ _ _ free _ && echo "$free"; }
}

host=$(uname -n)
short=${host%%.*}
fact time_s "$(date +%s)"
fact host "$host"
fact system "$(uname -s)"
# A 64-bit kernel can run a 32-bit userland, as is common on the Raspberry Pi.
fact architecture "$(uname -m)$([ "$(getconf LONG_BIT 2>/dev/null)" = 32 ] && uname -m | grep -q 64 && echo /32)"
fact glibc "$(getconf GNU_LIBC_VERSION 2>/dev/null | cut -d' ' -f2)"
[ -d /run/systemd/system ] && fact systemd "$(systemctl --version | sed -n '1s/^systemd \([0-9]*\).*/\1/p')"
fact system_python "$(PATH=/usr/bin:/usr/local/bin command -v "$python")"
fact user_python "$("$python" -I -c 'import sys; print(sys._base_executable)' 2>/dev/null)"
fact connection "$SSH_CONNECTION"
fact caller_address "$(getent hosts "$caller" | sed -n '1s/ .*//p')"

if [ "$(id -u)" = 0 ]; then
    fact sudo root
elif sudo -n true 2>/dev/null; then
    fact sudo yes
elif command -v sudo >/dev/null && id -Gn | grep -qwE 'sudo|wheel|admin'; then
    fact sudo password
fi

directory=$HOME/.local/share/taskd
case $(stat -f -c %T "$HOME") in
nfs* | cifs | smb* | fuse* | ceph | lustre | gpfs | afs | k-afs | fhgfs | v9fs)
    fact is_home_shared true
    directory=/var/tmp/taskd-$(id -u)
    if [ -L "$directory" ] || { [ -e "$directory" ] && [ ! -O "$directory" ]; }; then fact is_directory_foreign true; fi
    ;;
esac
fact user_directory "$directory"
fact user_free_kib "$(free_kib "$directory")"
fact system_free_kib "$(free_kib /usr/local/lib/taskd)"

# Describes the service with these units, if it has any roles: scope, role symlinks, template, settings.
service() {
    roles=
    for role in scheduler worker; do
        if [ -L "$2@$role.service" ]; then
            roles="$roles $role"
            pid=$(systemctl --"$1" show --property=MainPID --value "${2##*/}@$role.service" 2>/dev/null)
            fact "${role}_command" "$(tr '\0' ' ' 2>/dev/null <"/proc/$pid/cmdline")"
        fi
    done
    [ -n "$roles" ] || [ "$1$3" = system/usr/lib/systemd/system/taskd@.service ] || return 1
    fact scope "$1"
    fact roles "$roles"
    fact program "$(sed -n 's/^ExecStart=\(.*\) start --role.*/\1/p' "$3")"
    fact name "$(sed -n '/^\[node\]/,/^\[/s/^name *= *"\(.*\)".*/\1/p' "$4" 2>/dev/null)"
}
config=${XDG_CONFIG_HOME:-$HOME/.config}
template=/etc/systemd/system/taskd@.service
[ ! -e $template ] && [ -e /usr/lib/systemd/system/taskd@.service ] && template=/usr/lib/systemd/system/taskd@.service
export XDG_RUNTIME_DIR="${XDG_RUNTIME_DIR:-/run/user/$(id -u)}"
service user "$config/systemd/user/default.target.wants/taskd-$short" "$config/systemd/user/taskd-$short@.service" \
    "$config/taskd/taskd.toml" ||
    service system /etc/systemd/system/multi-user.target.wants/taskd "$template" /etc/taskd/taskd.toml
for path in /etc/taskd /var/lib/taskd "$config/taskd/cluster.key" "$config/taskd/taskd.toml" \
    "${XDG_STATE_HOME:-$HOME/.local/state}/taskd/$short" "$directory/state"; do
    [ -e "$path" ] && fact has_data true
done
exit 0
