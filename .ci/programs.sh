# shellcheck shell=bash
# Provide the outside programs that tests need. Sourced by .ci/run. If one cannot be had, its tests are skipped.

# The engines' releases. Pinned so that pip takes a CPU build from any index or wheel directory that it knows.
TORCH=torch==2.13.0
TORCHVISION=torchvision==0.28.0
# Ray, vLLM and that PyTorch have no build for a newer Python.
OLDER_PYTHON=3.14
OIDC_PROVIDER=9.17.0
AXE_CORE=4.14.2

apt_install() {
  [ "$(id -u)" -eq 0 ] && has apt-get &&
    announce "$*" "this system, with apt" &&
    DEBIAN_FRONTEND=noninteractive apt-get -qq update &&
    DEBIAN_FRONTEND=noninteractive apt-get -qq install -y --no-install-recommends "$@" >/dev/null
}

conda_install() {
  has micromamba && announce "conda-forge's $2" "$1" && micromamba create -q -y -p "$1" -c conda-forge "$2" >/dev/null
}

pip_install() {
  announce "${*:2}" "$1" && "$PYTHON" -m venv --clear "$1" && "$1/bin/pip" install -q --disable-pip-version-check "${@:2}"
}

older_python() {
  local prefix=$CACHE/python-$OLDER_PYTHON
  [ -x "$prefix/bin/python3" ] || conda_install "$prefix" "python=$OLDER_PYTHON" >&2 || true
  if [ -x "$prefix/bin/python3" ]; then echo "$prefix/bin/python3"; else echo "python$OLDER_PYTHON"; fi
}

# Install the system packages that are missing. Arguments are PROGRAM:PACKAGE pairs.
install_programs() {
  local pair packages=()
  for pair in "$@"; do
    has "${pair%%:*}" || packages+=("${pair#*:}")
  done
  [ ${#packages[@]} -eq 0 ] || apt_install "${packages[@]}" ||
    warn "cannot install ${packages[*]}; tests that need these packages are skipped"
}

# Put PROGRAM on PATH, from the conda-forge PACKAGE's CPU build if it is not there yet.
provide_from_conda() {
  local program=$1 package=$2
  local prefix=$CACHE/$package
  has "$program" && return
  if [ ! -x "$prefix/bin/$program" ]; then
    if ! conda_install "$prefix" "$package=*=cpu*"; then
      warn "cannot install $package with micromamba; tests that need $program are skipped"
      return
    fi
  fi
  # Link only this program: the environment's other programs must not shadow the system's.
  mkdir -p "$CACHE/bin"
  ln -sf "$prefix/bin/$program" "$CACHE/bin/$program"
  PATH=$PATH:$CACHE/bin
}

# Set GPULAYER_TEST_OLD_LLAMA_SERVER to a build of August 2025, which lacks many of today's options.
provide_old_llama() {
  local prefix=$CACHE/llama.cpp-6191
  [ -x "$prefix/bin/llama-server" ] ||
    conda_install "$prefix" "llama.cpp=6191=cpu*" ||
    warn "cannot install llama.cpp 6191 with micromamba; tests that need it are skipped"
  export GPULAYER_TEST_OLD_LLAMA_SERVER=$prefix/bin/llama-server
}

# Put the web applications of docs/reference/recipes.md on PATH. Their own environment keeps their pins away from gpulayer's.
provide_web_apps() {
  local prefix=$CACHE/web-apps
  [ -x "$prefix/bin/wandb" ] ||
    pip_install "$prefix" gradio jupyterlab streamlit tensorboard wandb ||
    warn "cannot install gradio, jupyterlab, streamlit, tensorboard and wandb; tests that need them are skipped"
  PATH=$PATH:$prefix/bin
}

# Set GPULAYER_TEST_SNAKEMAKE to a Snakemake with its Slurm executor.
provide_snakemake() {
  local prefix=$CACHE/snakemake
  [ -x "$prefix/bin/snakemake" ] ||
    pip_install "$prefix" snakemake==9.27.2 snakemake-executor-plugin-slurm==2.8.0 ||
    warn "cannot install Snakemake; tests that need it are skipped"
  export GPULAYER_TEST_SNAKEMAKE=$prefix/bin/snakemake
}

# Install Ray in its own environment, where tests/real_slurm/test_frameworks.py finds it.
provide_ray() {
  [ -x "$CACHE/ray/bin/ray" ] ||
    PYTHON=$(older_python) pip_install "$CACHE/ray" ray ||
    warn "cannot install Ray; tests that need it are skipped"
}

# Set GPULAYER_TEST_MLFLOW_PYTHON to a Python with MLflow's client and its SQL store.
provide_mlflow() {
  local prefix=$CACHE/mlflow
  [ -x "$prefix/bin/mlflow" ] ||
    pip_install "$prefix" mlflow-skinny sqlalchemy alembic ||
    warn "cannot install MLflow; tests that need it are skipped"
  export GPULAYER_TEST_MLFLOW_PYTHON=$prefix/bin/python
}

# Set GPULAYER_TEST_PYTHON_TOOLS to a PATH with the tools that manage a Python project's environment.
provide_python_tools() {
  local tool links=$CACHE/python-tools
  mkdir -p "$links"
  for tool in uv poetry pdm hatch pixi; do
    # Their pins conflict, so each has an environment of its own.
    if [ -x "$CACHE/$tool/bin/$tool" ]; then
      true
    elif [ $tool = pixi ]; then
      conda_install "$CACHE/$tool" $tool
    else
      pip_install "$CACHE/$tool" $tool "hishel<2" # PDM 2.29 fails with hishel 2
    fi || warn "cannot install $tool; tests that need it are skipped"
    ln -sf "$CACHE/$tool/bin/$tool" "$links/$tool"
  done
  export GPULAYER_TEST_PYTHON_TOOLS=$links
}

# Install the libraries of docs/guides/fine-tune.md and the pinned engine, for tests/journeys/test_fine_tune.py.
provide_fine_tuning() {
  local prefix=$CACHE/fine-tuning version
  version=$(sed -n 's/^transformers==//p' gpulayer/runtime/weights/locks/transformers.txt)
  [ -x "$prefix/bin/lm_eval" ] ||
    PYTHON=$(older_python) pip_install "$prefix" "$TORCH" "transformers[serving]==$version" peft "lm-eval[api]" openai ||
    warn "cannot install peft and lm-eval; tests that need them are skipped"
  # These stay outside the environment, because transformers imports DeepSpeed wherever it finds it.
  [ -d "$CACHE/launchers/deepspeed" ] ||
    "$prefix/bin/pip" install -q --disable-pip-version-check --no-deps --no-build-isolation --target "$CACHE/launchers" \
      lightning lightning-utilities torchmetrics deepspeed einops hjson msgpack ninja py-cpuinfo ||
    warn "cannot install Lightning and DeepSpeed; tests that need them are skipped"
}

# Install Ansible in its own environment, where tests/fleet/machines.py finds it.
provide_ansible() {
  local prefix=$CACHE/ansible
  [ -x "$prefix/bin/ansible-playbook" ] ||
    pip_install "$prefix" ansible-core ||
    warn "cannot install ansible-core; tests that need it are skipped"
}

# Install each release of vLLM that `serve` pins, for tests/real_vllm.
provide_vllm() {
  local version versions
  versions=$(sed -n 's/^\["\(.*\)"\]$/\1/p' gpulayer/core/serving/vllm_releases.toml)
  for version in $versions; do
    [ -e "$CACHE/vllm-$version/complete" ] || announce "vLLM $version" "$CACHE"
    .ci/install-vllm "$(older_python)" "$CACHE" "$TORCH" "$TORCHVISION" "$version" ||
      warn "cannot install vLLM $version; tests that need it are skipped"
  done
}

# Put Debian's Docker on PATH without installing its package, which would start a system-wide daemon.
provide_docker() {
  local prefix=$CACHE/docker
  has dockerd && return
  if [ ! -x "$prefix/usr/sbin/dockerd" ]; then
    mkdir -p "$prefix"
    announce "Debian's Docker" "$prefix"
    (cd "$prefix" && apt-get -qq download docker.io tini && for deb in *.deb; do dpkg -x "$deb" .; done) 2>/dev/null ||
      warn "cannot download docker.io; tests that need Docker are skipped"
  fi
  PATH=$prefix/usr/sbin:$prefix/usr/bin:$PATH
}

# Unpack Debian's sshd and the libraries that only it needs, for the same reason. tests/integration/sshd.py finds it.
provide_sshd() {
  local prefix=$CACHE/openssh package
  { [ -x /usr/sbin/sshd ] || [ -x "$prefix/usr/sbin/sshd" ]; } && return
  mkdir -p "$prefix"
  announce "Debian's sshd" "$prefix"
  for package in libwrap0 libnsl2 libwtmpdb0 openssh-sftp-server openssh-server; do
    (cd "$prefix" && apt-get -qq download "$package" && dpkg -x "$package"_*.deb .) 2>/dev/null || true
  done
  [ -x "$prefix/usr/sbin/sshd" ] || warn "cannot download openssh-server; tests that need sshd are skipped"
}

# Install a certified OpenID Connect provider, where tests/sign_in/provider.py finds it.
provide_from_npm() {
  local package=$1 version=$2
  local prefix=$CACHE/$package
  grep -qs "\"version\": \"$version\"" "$prefix/node_modules/$package/package.json" && return
  mkdir -p "$prefix"
  announce "npm's $package" "$prefix"
  { has npm && npm install --silent --ignore-scripts --no-audit --no-fund --no-package-lock --prefix "$prefix" \
    "$package@$version"; } || warn "cannot install $package with npm; tests that need it are skipped"
}

# Set GPULAYER_TEST_PROGRAM to conda-forge's PACKAGE of at least VERSION. The other tests keep using Debian's older one.
provide_newer() {
  local program=$1 package=$2 version=$3
  local prefix=$CACHE/$package
  [ -x "$prefix/bin/$program" ] ||
    conda_install "$prefix" "$package>=$version" ||
    warn "cannot install $package with micromamba; tests that need $program $version are skipped"
  export "GPULAYER_TEST_${program^^}=$prefix/bin/$program"
}

# Put Debian's Prometheus and promtool on PATH in the same way. promtool may be a package of its own.
provide_prometheus() {
  local prefix=$CACHE/prometheus package
  has prometheus promtool && return
  for package in prometheus promtool; do
    [ -x "$prefix/usr/bin/$package" ] && continue
    mkdir -p "$prefix"
    announce "Debian's $package" "$prefix"
    (cd "$prefix" && apt-get -qq download "$package" && dpkg -x "$package"_*.deb .) 2>/dev/null ||
      warn "cannot download $package; tests that need it are skipped"
  done
  PATH=$PATH:$prefix/usr/bin
}

# Put the PROGRAMS of Debian's PACKAGE on PATH in the same way, with the libraries that this system lacks.
# Arguments are PACKAGE PROGRAMS... A copy of the directory works too, for accounts that cannot enter the cache.
provide_from_debian() {
  local package=$1 program path missing
  local prefix=$CACHE/debian-$package
  shift
  has "$@" && return
  PATH=$PATH:$prefix/bin
  has "$@" && return
  mkdir -p "$prefix/bin" "$prefix/root"
  announce "Debian's $package" "$prefix"
  mapfile -t missing < <(apt-get -qq --simulate install --no-install-recommends "$package" | awk '/^Inst/ {print $2}')
  (cd "$prefix" && apt-get -qq download "$package" "${missing[@]}" && for deb in *.deb; do dpkg -x "$deb" root; done) \
    2>/dev/null || true
  for program in "$@"; do
    has "$program" && continue
    path=$(cd "$prefix/root" && find usr -path "*bin/$program" -print -quit 2>/dev/null) || true
    if [ -z "$path" ]; then
      warn "cannot download $package; tests that need $program are skipped"
      return
    fi
    cat >"$prefix/bin/$program" <<END
#!/bin/sh
root=\${0%/*}/../root
LD_LIBRARY_PATH=\$root/usr/lib/$(uname -m)-linux-gnu exec "\$root/$path" "\$@"
END
    chmod +x "$prefix/bin/$program"
  done
}

# conda-forge's build works only where it was installed, but as root, the tests run Postgres under another account.
provide_postgres() {
  local installed=(/usr/lib/postgresql/*/bin)
  PATH=$PATH:${installed[-1]}
  provide_from_debian postgresql postgres initdb psql pg_isready
}

# Download the wheels with which a node installs from conda-forge, where tests/serving/conda_mirror.py finds them.
provide_conda_installer() {
  local wheels=$CACHE/conda-installer tools version
  read -ra tools < <(sed -n 's/^TOOLS = (\(.*\))$/\1/p' gpulayer/runtime/weights/conda_builds.py | sed 's/", "/ /g; s/"//g')
  # If the engines have no wheels for the daemon's own Python, a node installs with another one.
  version=$("$PYTHON" -c 'from gpulayer.runtime.host.pythons import choose_python; print(choose_python().version)')
  local download=("$PYTHON" -m pip download -q --disable-pip-version-check --only-binary :all: -d "$wheels" "${tools[@]}")
  download+=(--python-version "$version")
  "${download[@]}" --no-index --find-links "$wheels" 2>/dev/null && return
  announce "${tools[*]}" "$wheels"
  "${download[@]}" || warn "cannot download py-rattler; tests that need it are skipped"
}

provide_for_gate() {
  # Network namespaces and packet capture; the fake NVIDIA driver; the commands in the documentation; the web page.
  local programs=(ip:iproute2 nft:nftables tcpdump:tcpdump gcc:gcc gcc:libc6-dev curl:curl git:git chromium:chromium)
  # Containers, and the contents of their images.
  programs+=(podman:podman runc:runc catatonit:catatonit busybox:busybox-static)
  programs+=(ssh:openssh-client rsync:rsync tinyproxy:tinyproxy-bin openssl:openssl)
  # The identity provider, and the checker of accessibility.
  programs+=(node:nodejs npm:npm)
  install_programs "${programs[@]}"
  # Only Debian has this package, and one unknown name would fail the whole installation.
  has chromium-headless-shell || apt_install chromium-headless-shell || true
  provide_sshd
  provide_from_debian redis-server redis-server redis-cli redis-benchmark
  provide_from_npm oidc-provider "$OIDC_PROVIDER"
  provide_from_npm axe-core "$AXE_CORE"
  provide_conda_installer
}

# These go into an environment of their own, so that the gate never finds them.
provide_libraries() {
  use_environment .ci/venv-programs
  if [ ! -e "$VENV/.has-libraries" ]; then
    announce "PyTorch, and the extras dev-servers, dev-models and examples" "$VENV"
    "$VENV/bin/pip" install -q --disable-pip-version-check --no-compile -e ".[dev-servers,dev-models,examples]"
    touch "$VENV/.has-libraries"
  fi
  provide_from_conda llama-server llama.cpp
}

provide_containers() {
  install_programs docker-registry:docker-registry htpasswd:apache2-utils containerd:containerd iptables:iptables \
    /usr/lib/cni/bridge:containernetworking-plugins newuidmap:uidmap
  provide_docker
  provide_newer runc runc 1.3
  provide_newer podman podman 5.8
  provide_newer docker docker-cli 28
}

provide_executable() {
  has micromamba || return 0
  announce "the compilers and the Python for the single executable" "${CACHE%-tests}-build"
  executable/release
  "$PYTHON" -c "from tests.fleet.conftest import build_released; build_released()"
  cp dist/release/gpulayer-*-linux-* dist/gpulayer
  export GPULAYER_TEST_EXECUTABLE=dist/gpulayer GPULAYER_TEST_RELEASE=dist/release
}

# Provide what one part of the full suite (tests/parts.py) needs beyond the gate.
provide_for_part() {
  install_programs systemd-analyze:systemd jq:jq openssl:openssl
  case $1 in
    containers)
      provide_containers
      ;;
    engines)
      provide_libraries
      provide_containers
      install_programs espeak-ng:espeak-ng
      provide_old_llama
      provide_from_conda ollama ollama
      provide_vllm
      ;;
    programs)
      provide_libraries
      provide_containers
      install_programs slurmctld:slurm-wlm munged:munge
      provide_web_apps
      provide_snakemake
      provide_mlflow
      provide_ray
      install_programs git-crypt:git-crypt ncat:ncat
      provide_newer git git 2.45
      provide_python_tools
      provide_fine_tuning
      provide_from_conda ollama ollama
      provide_newer caddy caddy 2.11
      provide_prometheus
      provide_from_debian haproxy haproxy
      provide_postgres
      ;;
    reboots)
      install_programs qemu-system-x86_64:qemu-system-x86 debootstrap:debootstrap mkfs.ext4:e2fsprogs
      if [ "$(id -u)" -eq 0 ] && has debootstrap; then
        announce "a small Debian with a kernel" "$CACHE"
        "$PYTHON" -c "from tests.whole_host.machine import debian; debian()"
      fi
      ;;
    platforms)
      provide_containers
      install_programs systemd-nspawn:systemd-container debootstrap:debootstrap dbus-daemon:dbus /usr/lib/wine/wine64:wine64
      install_programs pkcheck:polkitd pgrep:procps "/lib/$(uname -m)-linux-gnu/security/pam_systemd.so:libpam-systemd"
      provide_ansible
      provide_executable
      announce "other Pythons, Kubernetes and a small Debian, as tests ask for them" "$CACHE"
      ;;
  esac
}
