"""The command that serves one ssh connection on the standard streams of a `job exec` session.

It runs OpenSSH's `sshd -i` under the job's account, so it has no rights beyond those of `job exec`. sshd clears the
environment, and a forced command restores it. The files are unlinked before they are used, and reached through the
script's descriptors, so that nothing is left however the session ends.
"""

_SCRIPT = r"""
fail() { printf 'gpulayer: %s\nhint: %s\n' "$1" "$2" >&2; exit 125; }
find_program() { PATH=/usr/sbin:/usr/bin:/sbin:/bin:/usr/local/sbin:$PATH; command -v "$1"; }
login=$1 key=$2 job=$3 own=/proc/$$/fd

sshd=$(find_program sshd) && keygen=$(find_program ssh-keygen) ||
  fail "$job has no sshd on $GPULAYER_NODE" \
    "install openssh-server there, or in the job's image if it has one; its service need not run"
user=$(id -un 2>/dev/null) || fail "the account of $job has no name" "use gpulayer job shell $job"
[ "$user" = "$login" ] ||
  fail "$job runs as $user, not as $login" "use ssh $user@$job.gpulayer, or run gpulayer job ssh-config --install $job"
case $(getent passwd "$user" 2>/dev/null) in *nologin | */false)
  fail "sshd cannot serve $user, who has no login shell" "ask an administrator for: usermod --shell /bin/sh $user"
esac
[ "$(id -u)" != 0 ] || mkdir -p /run/sshd
for sftp in lib/openssh libexec/openssh lib/ssh libexec/ssh libexec; do
  sftp=${sshd%/*bin/sshd}/$sftp/sftp-server
  [ ! -x "$sftp" ] || break
done

files=$(mktemp -d /dev/shm/gpulayer-ssh.XXXXXX 2>/dev/null || mktemp -d) || exit 125
(
  umask 077
  env -i "$keygen" -q -t ed25519 -N '' -f "$files/host" >&2 </dev/null && : >"$files/keys" && : >"$files/enter"
) || { rm -rf "$files"; exit 125; }
exec 4<"$files/host" 5>"$files/keys" 6>"$files/enter"
rm -rf "$files"
printf '%s\n' "$key" >&5
(
  unset TERM SSH_AUTH_SOCK
  export GPULAYER_WORKDIR="$PWD"
  export -p
  echo 'cd "$GPULAYER_WORKDIR"; unset GPULAYER_WORKDIR; shell=$(command -v bash || echo /bin/sh)'
  echo '[ -z "$SSH_ORIGINAL_COMMAND" ] || exec "$shell" -c "$SSH_ORIGINAL_COMMAND"'
  echo 'exec "$shell"'
) >&6

# The job's library path may have another OpenSSL. Without PAM, the session stays in the job's cgroup.
env -i GPULAYER_SESSION=1 "$sshd" -i -e -f /dev/null -h "$own/4" -o LogLevel=ERROR -o UsePAM=no -o StrictModes=no \
  -o "AuthorizedKeysFile=$own/5" -o AuthenticationMethods=publickey -o PermitRootLogin=prohibit-password \
  -o PrintMotd=no -o PrintLastLog=no -o PermitUserRC=no -o "Subsystem=sftp $sftp" -o "ForceCommand=/bin/sh $own/6"
exit
"""


def command(login: str, public_key: str, job: str) -> list[str]:
    """Return the command that lets the holder of a key log in as `login`. `job` is the name for messages."""
    return ["/bin/sh", "-c", _SCRIPT, "sshd", login, public_key, job]
