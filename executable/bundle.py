"""Copy this Python, its libraries and the installed packages into one directory, which runs from anywhere."""

import compileall
import os
import shutil
import site
import subprocess
import sys
from pathlib import Path
from py_compile import PycInvalidationMode

HERE = Path(__file__).parent
PREFIX = Path(sys.base_prefix)
LIBRARY = Path(f"lib/python{sys.version_info.major}.{sys.version_info.minor}")
# readline is under the GPL.
UNUSED_OF_PYTHON = (
    *("site-packages", "config-3*", "test", "_test*", "_ctypes_test*", "xx*", "_xx*", "unittest", "venv", "ensurepip"),
    *("readline*", "_pyrepl", "curses", "_curses*", "tkinter", "_tkinter*", "idlelib", "turtle*", "pydoc*"),
    "profiling",
)
UNUSED_OF_PACKAGES = ("pip", "pip-*", "bin", "*.pyi")


class Bundle:
    def __init__(self, directory: Path, compiler: Path, tools: str) -> None:
        self.directory = directory
        # The original of each file, which tells whose licence covers it.
        self.sources: set[Path] = set()
        self._patchelf = compiler / "bin/patchelf"
        self._strip = f"{tools}strip"

    def build(self) -> None:
        program = self.directory / "gpulayer"
        library = self.directory / LIBRARY
        packages = Path(site.getsitepackages()[0])
        self._copy_tree(PREFIX / LIBRARY, library, UNUSED_OF_PYTHON)
        self._copy(Path(sys.executable).resolve(), program)
        self._copy_shared_libraries([program, *library.glob("lib-dynload/*.so")])
        # Only Python's own files are stripped: a wheel's patched libraries may break.
        subprocess.run([self._strip, "--strip-unneeded", program, *self.directory.rglob("*.so*")], check=True)
        subprocess.run([self._patchelf, "--force-rpath", "--set-rpath", "$ORIGIN/lib", program], check=True)

        self._copy_tree(packages, self.directory / "packages", UNUSED_OF_PACKAGES)
        # `pip install --target` puts a wheel's programs into bin/. The daemon looks for uv beside its own program.
        self._copy(packages / "bin/uv", self.directory / "uv")
        (self.directory / "python").symlink_to(program.name)
        (self.directory / "bin").mkdir()
        self._copy(HERE / "entry.py", self.directory / "bin/gpulayer")
        # With this file, Python ignores the host's packages, PYTHONPATH and PYTHONHOME.
        (self.directory / "gpulayer._pth").write_text(f"{LIBRARY}\n{LIBRARY}/lib-dynload\npackages\nimport site\n")
        (library / "sitecustomize.py").write_text("import sys\n\nsys.frozen = True\n")
        self._compile()

    def _copy(self, source: Path | str, target: Path | str) -> None:
        self.sources.add(Path(source))
        shutil.copy(source, target)

    def _copy_tree(self, source: Path, target: Path, unused: tuple[str, ...]) -> None:
        shutil.copytree(source, target, ignore=shutil.ignore_patterns("__pycache__", *unused), copy_function=self._copy)

    def _copy_shared_libraries(self, waiting: list[Path]) -> None:
        """Copy what these files need from Python's environment. The rest is glibc, which the host provides."""
        while waiting:
            needed = subprocess.check_output([self._patchelf, "--print-needed", waiting.pop()], text=True)
            for name in needed.split():
                source = PREFIX / "lib" / name
                target = self.directory / "lib" / name
                if source.exists() and not target.exists():
                    self._copy(source, target)
                    waiting.append(target)

    def _compile(self) -> None:
        """Keep only gpulayer's own source, because it starts or reads some of its files by their path."""
        own = self.directory / "packages/gpulayer"
        for file in sorted(self.directory.rglob("*.py")):
            is_own = file.is_relative_to(own)
            is_compiled = compileall.compile_file(
                file,
                quiet=1,
                legacy=not is_own,
                stripdir=os.fspath(self.directory),
                # Unpacking changes every file's time.
                invalidation_mode=PycInvalidationMode.UNCHECKED_HASH,
            )
            if not is_compiled:
                sys.exit(f"cannot compile {file}")
            if not is_own:
                file.unlink()
