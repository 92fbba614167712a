"""A PMI-1 (Process Management Interface) server, through which MPICH ranks find each other.

Each rank has a socket on which it sends one request per line and waits for the response. The wire protocol is described
in Flux RFC 13, "Simple Process Manager Interface v1".
"""

import os
import signal
import socket
import threading
from collections.abc import Mapping
from contextlib import suppress

LINE_BYTES_MAX = 64 << 10
STORE_NAME = "step"


class PmiServer:
    """One step's key-value store and barrier. Each rank is served by its own thread.

    Attributes:
        problem: Why the ranks cannot continue, or empty. Setting it sends SIGCHLD to this process.
    """

    def __init__(self, size: int) -> None:
        self.problem = ""
        self._size = size
        self._store = {"PMI_process_mapping": f"(vector,(0,1,{size}))"}  # All ranks are on one machine.
        self._barrier = threading.Barrier(size)
        self._threads: list[threading.Thread] = []
        self._has_mpi = False  # whether any rank has sent a request
        self._unfinalized_rank: int | None = None  # a rank that closed its socket without `finalize`

    def connect(self, rank: int) -> int:
        """Create the socket for a rank, and return the descriptor that its process inherits. The caller closes it."""
        server_end, rank_end = socket.socketpair()
        self._threads.append(threading.Thread(target=self._serve, args=(rank, server_end), daemon=True))
        return rank_end.detach()

    def start(self) -> None:
        for thread in self._threads:
            thread.start()

    def _serve(self, rank: int, connection: socket.socket) -> None:
        """Serve one rank until it closes its socket, and record whether it did so without `finalize`."""
        command = ""
        with suppress(OSError), connection, connection.makefile("rb") as lines:
            while line := lines.readline(LINE_BYTES_MAX):
                request = dict(pair.partition("=")[::2] for pair in line.decode("latin-1").split())
                command = request.get("cmd", "")
                self._has_mpi = True
                self._fail_if_rank_exited_early()
                if response := self._handle_request(rank, request):
                    connection.sendall(f"cmd={response}\n".encode("latin-1"))
        if command != "finalize":
            self._unfinalized_rank = rank
            self._fail_if_rank_exited_early()

    def _fail_if_rank_exited_early(self) -> None:
        """Fail the step if a rank exited early, but only if the program uses MPI: other programs never finalize."""
        if self._has_mpi and self._unfinalized_rank is not None:
            self._fail(f"task {self._unfinalized_rank} exited without MPI_Finalize, so the others would wait forever")

    def _handle_request(self, rank: int, request: Mapping[str, str]) -> str:
        """Handle one request and return the response text after `cmd=`, or "" if the step must be terminated."""
        static_responses = {
            "get_maxes": "maxes rc=0 kvsname_max=256 keylen_max=256 vallen_max=1024",
            "get_appnum": "appnum rc=0 appnum=0",
            "get_universe_size": f"universe_size rc=0 size={self._size}",
            "get_my_kvsname": f"my_kvsname rc=0 kvsname={STORE_NAME}",
            "finalize": "finalize_ack rc=0",
        }
        match request:
            case {"cmd": command} if command in static_responses:
                return static_responses[command]
            case {"cmd": "init", "pmi_version": "1"}:
                return "response_to_init rc=0 pmi_version=1 pmi_subversion=1"
            case {"cmd": "put", "key": key, "value": value}:
                self._store[key] = value
                return "put_result rc=0"
            case {"cmd": "get", "key": key}:
                is_known = key in self._store
                return f"get_result rc=0 value={self._store[key]}" if is_known else "get_result rc=-1 msg=not_found"
            case {"cmd": "barrier_in"}:
                self._barrier.wait()
                return "barrier_out rc=0"
            case {"cmd": "abort"}:
                self._fail(f"task {rank} called MPI_Abort")
            case _:
                self._fail("this MPI library needs more than PMI-1: start the program with mpirun instead of srun")
        return ""

    def _fail(self, problem: str) -> None:
        """Record the first problem, which makes the main thread terminate the step."""
        self.problem = self.problem or problem
        os.kill(os.getpid(), signal.SIGCHLD)  # Wakes the main thread.
