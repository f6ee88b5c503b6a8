"""A Hugging Face hub on loopback that counts its bytes, and model files that have the real formats."""

import hashlib
import json
import mmap
import os
import re
import struct
import threading
import time
from contextlib import suppress
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, unquote, urlencode, urlsplit

PIECE = 2**16
PAGE = 200
XET_FILE_INFO = "application/vnd.xet-fileinfo+json"
LLAMA = {
    "architectures": ["LlamaForCausalLM"],
    "num_hidden_layers": 4,
    "num_attention_heads": 8,
    "num_key_value_heads": 2,
    "hidden_size": 512,
    "vocab_size": 32000,
    "max_position_embeddings": 4096,
}
# Values for `FakeHub.refusal`. huggingface_hub's utils/_http.py reads these headers.
OUTAGE = 503, {}
NO_RIGHT_TO_GATED = (
    403,
    {
        "X-Error-Message": "Please enable access to public gated repositories in your fine-grained token settings to "
        "view this repository."
    },
)


def rate_limit(seconds):
    return 429, {"RateLimit": f'"api";r=0;t={seconds}', "RateLimit-Policy": '"fixed window";"api";q=500;w=300'}


def safetensors(size=1024):
    header = json.dumps({"w": {"dtype": "U8", "shape": [size], "data_offsets": [0, size]}}).encode()
    return struct.pack("<Q", len(header)) + header + os.urandom(size)


def gguf(architecture="llama", **more):
    def text(value):
        return struct.pack("<Q", len(value)) + value.encode()

    keys = {"block_count": 4, "context_length": 4096, "embedding_length": 512, "attention.head_count": 8} | more
    entries = [text("general.architecture") + struct.pack("<I", 8) + text(architecture)]
    entries += [text(f"{architecture}.{key}") + struct.pack("<II", 4, value) for key, value in keys.items()]
    entries += [text("tokenizer.ggml.tokens") + struct.pack("<IIQ", 9, 8, 64) + text("a") * 64]
    return b"GGUF" + struct.pack("<IQQ", 3, 0, len(entries)) + b"".join(entries) + os.urandom(64)


def chat_model(size=1024, **config):
    return {
        "config.json": json.dumps(LLAMA | config).encode(),
        "tokenizer_config.json": b'{"chat_template": "x"}',
        "model.safetensors": safetensors(size),
    }


def embedding_model():
    """Like all-MiniLM-L6-v2, it has 512 positions, and declares 256 tokens."""
    config = {"architectures": ["BertModel"], "model_type": "bert", "max_position_embeddings": 512}
    config |= {"hidden_size": 384, "num_hidden_layers": 6, "num_attention_heads": 12}
    config |= {"intermediate_size": 1536, "vocab_size": 30522}
    return {
        "config.json": json.dumps(config).encode(),
        "modules.json": b'[{"type": "sentence_transformers.models.Pooling", "path": "1_Pooling"}]',
        "sentence_bert_config.json": b'{"max_seq_length": 256}',
        "tokenizer.json": b"{}",
        "model.safetensors": safetensors(),
    }


@dataclass
class Repository:
    files: dict
    commit: str
    entries: list
    token: str | None
    """It is gated, and this token has access."""


class FakeHub(ThreadingHTTPServer):
    daemon_threads = True

    def __init__(self, address="127.0.0.1"):
        super().__init__((address, 0), _Handler)
        self.url = f"http://{address}:{self.server_port}"
        self.repositories, self.sent, self.requests = {}, {}, 0
        self.pause_at, self.paused, self.resumed = None, threading.Event(), threading.Event()
        """A response stops at this offset of its file, until `resumed` is set."""
        self.refusal = None
        """The status and the headers of every response, or only of those with a file if `refuses_only_files`."""
        self.refuses_only_files, self.refused = False, []
        self.bytes_per_second = None
        """The limit of each connection."""
        self.has_ranges = True
        self.seconds_per_page = 0
        self.storage = None
        """Another hub, to which files are redirected, as those in Xet's storage are."""
        self.signature_uses, self.signatures = None, {}
        """A storage refuses a signed address after this many requests, as if it had expired."""
        self.tokens_seen = set()
        self.lock = threading.Lock()
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()

    def add(self, name, files, token=None):
        entries = []
        for path, content in files.items():
            entry = {"type": "file", "path": path, "size": len(content)}
            in_git = content
            if len(content) > 1000:
                entry["lfs"] = {"oid": hashlib.sha256(content).hexdigest(), "size": len(content), "pointerSize": 130}
            if isinstance(content, mmap.mmap):  # it is too large to be copied, and Git has only a pointer to it
                in_git = json.dumps(entry).encode()
            entry["oid"] = hashlib.sha1(b"blob %d\0" % len(in_git) + in_git).hexdigest()
            entries.append(entry)
        commit = hashlib.sha1(json.dumps([name, entries]).encode()).hexdigest()
        self.repositories[name] = self.repositories[name, commit] = Repository(dict(files), commit, entries, token)
        return self.repositories[name]

    def bytes_of(self, name):
        return sum(count for (of, _), count in self.sent.items() if of == name)

    def env(self, home):
        # The library asks other questions without Xet, and users have it.
        return {
            "HF_ENDPOINT": self.url,
            "HF_HOME": str(home),
            "HF_TOKEN": "",
            "HF_HUB_DISABLE_XET": "",
            "no_proxy": "*",
        }

    def close(self):
        self.resumed.set()
        self.shutdown()
        self.server_close()


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        hub, path = self.server, unquote(urlsplit(self.path).path)
        with hub.lock:
            hub.requests += 1
        hub.tokens_seen.add(self.headers.get("Authorization"))
        # A data set is added under the name datasets/OWNER/NAME.
        route = r"(?:/api(?:/models)?)?/((?:datasets/)?[^/]+/[^/]+)(?:/(revision|tree|resolve)/([^/]+)(?:/(.*))?)?"
        found = re.fullmatch(route, path)
        name, kind, revision, file = found.groups()
        if (refusal := hub.refusal) and (kind == "resolve" or not hub.refuses_only_files):
            hub.refused.append(time.monotonic())
            return self._json({}, refusal[0], headers=refusal[1])
        if name not in hub.repositories:
            return self._json({}, 401, "RepoNotFound")
        if (repository := hub.repositories.get(name if revision in (None, "main") else (name, revision))) is None:
            return self._json({}, 404, "RevisionNotFound")
        if kind == "tree":
            return self._tree(repository, file)
        if kind != "resolve":
            return self._json({"id": name, "sha": repository.commit, "gated": repository.token and "auto"})
        if repository.token and self.headers.get("Authorization") != f"Bearer {repository.token}":
            return self._json({}, 401, "GatedRepo")
        content = memoryview(repository.files[file])
        if hub.storage:
            return self._xet_file(repository, file)
        if self._has_expired():
            return self._json({}, 403)
        part = hub.has_ranges and re.fullmatch(r"bytes=(\d+)-(\d+)", self.headers.get("Range", ""))
        start, end = (int(part[1]), min(len(content), int(part[2]) + 1)) if part else (0, len(content))
        self.send_response(206 if part else 200)
        for key, value in {"Content-Length": end - start, "ETag": '"1"', "X-Repo-Commit": repository.commit}.items():
            self.send_header(key, str(value))
        self.end_headers()
        began = time.monotonic()
        with suppress(ConnectionError):
            for at in range(start, end, PIECE) if self.command == "GET" else ():
                if hub.pause_at is not None and at >= hub.pause_at and not hub.resumed.is_set():
                    hub.paused.set()
                    hub.resumed.wait()
                if hub.bytes_per_second:
                    time.sleep(max(0, began + (at + PIECE - start) / hub.bytes_per_second - time.monotonic()))
                self.wfile.write(piece := content[at : min(end, at + PIECE)])
                with hub.lock:
                    hub.sent[name, file] = hub.sent.get((name, file), 0) + len(piece)

    do_HEAD = do_GET

    def _xet_file(self, repository, file):
        """A request for file info is not redirected. See `get_hf_file_metadata` in huggingface_hub 2.9."""
        digest = next(each.get("lfs", each)["oid"] for each in repository.entries if each["path"] == file)
        headers = {
            "X-Repo-Commit": repository.commit,
            "X-Linked-Etag": f'"{digest}"',
            "X-Linked-Size": str(len(repository.files[file])),
            "X-Xet-Hash": digest,
        }
        if XET_FILE_INFO in self.headers.get("Accept", ""):
            return self._json({"hash": digest}, headers=headers)
        location = f"{self.server.storage.url}{self.path}?Signature={os.urandom(8).hex()}"
        return self._json({}, 302, headers=headers | {"Location": location})

    def _has_expired(self):
        hub, signature = self.server, urlsplit(self.path).query
        with hub.lock:
            uses = hub.signatures[signature] = hub.signatures.get(signature, 0) + 1
        return hub.signature_uses is not None and uses > hub.signature_uses

    def _tree(self, repository, directory):
        """List a directory in pages, as huggingface_hub's list_repo_tree and utils/_pagination.py expect."""
        address = urlsplit(self.path)
        query, prefix = dict(parse_qsl(address.query)), f"{directory}/" if directory else ""
        entries = [each for each in repository.entries if each["path"].startswith(prefix)]
        if directory and not entries:
            return self._json({}, 404, "EntryNotFound")
        if query.get("recursive", "").lower() != "true":
            entries = [each for each in entries if "/" not in each["path"].removeprefix(prefix)]
        time.sleep(self.server.seconds_per_page)
        end = int(query.get("cursor", 0)) + PAGE
        following = f"{self.server.url}{address.path}?{urlencode(query | {'cursor': end})}"
        return self._json(
            entries[end - PAGE : end], headers={"Link": f'<{following}>; rel="next"'} if entries[end:] else {}
        )

    def _json(self, document, status=200, code="", headers=None):
        content = json.dumps(document).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(content)))
        for key, value in {"X-Error-Code": code, **(headers or {})}.items():
            self.send_header(key, value)
        self.end_headers()
        self.wfile.write(content if self.command == "GET" else b"")

    def log_message(self, *_):
        pass
