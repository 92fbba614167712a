"""The setup that each how-to guide assumes. tests/install/deploy/test_guides.py runs the guides with these scenarios.

lab1 to lab3 form a cluster that runs the system service, with anna as its administrator. lab4 has taskd installed only
for anna, and no daemon.
"""

import time

from tests.install.deploy.reader import GUIDES, GuideScenario
from tests.support.markdown import fences

# Pages whose commands are run by other tests.
TESTED_ELSEWHERE = {
    "deploy-an-application.md": "tests/install/deploy/test_application.py",
    "php.md": "tests/install/deploy/test_php.py",
}

# Stubs for the programs that the guides use. They fail unless taskd has transferred their input.
PROGRAMS = {
    "apptainer": 'shift 3; exec "$@"',
    "convert": 'cp "$1" "$2"',
    "ffmpeg": 'for last; do :; done; while [ "$1" != -i ]; do shift; done; test -s "$2" && cp "$2" "$last"',
    "flac": 'cp "$1" "${1%.wav}.flac"',
    "jupyter": 'exec python3 -m http.server --bind 127.0.0.1 "$3"',
    "nvidia-smi": """
gpu="24564, 0, 0, NVIDIA GeForce RTX 4090"
if [ "$(hostname)" = lab2 ]; then gpu="40960, 0, 0, NVIDIA A100"; fi
case "$1" in --query-gpu=*) echo "0, GPU-0, $gpu"; echo "1, GPU-1, $gpu";; esac""",
    "pytest": "taskd run -- true",
    "simpleFoam": 'test "$PWD" = /nas/wing',
    "torchrun": 'shift 3; exec python "$@"',
    "uptime": "cat /proc/uptime",
}

# A daily schedule at this hour does not fire during the tests, and is not listed with a relative time such as "in 5m".
DISTANT_HOUR = (time.localtime().tm_hour + 12) % 24
NOOP_SCRIPT = "#!/bin/sh"
PROJECT = {"requirements.txt": "six", "train.py": "import six"}
HANDLER = "from taskd import task\n\n\n@task\ndef confirm() -> None: ...\n"
SIM = "import sys\nopen(f'result-{sys.argv[-1]}.csv', 'w').close()"
# The first run leaves a state file and a lock. A later run succeeds only if it finds the state but not the lock.
CRASHING_TRAINING = """import os
os.makedirs(".snakemake/locks")
if not os.path.exists("state"):
    open("state", "w").close()
    raise SystemExit("crashed")
os.rename("state", "model.pt")
"""
READY = "is ready for tasks"
# The lab machines share no disk, so this command makes all tasks run on lab1.
ONE_DISK = "taskd node drain lab2 && taskd node drain lab3"
HTTPS = r"""sudo sed -i '/^\[api\]/a listen = [":7711"]' /etc/taskd/taskd.toml"""
ROOT_SHELL = "sudo --preserve-env=PROMPT_COMMAND bash --norc --noediting"
# The restart kills the idle process that ben's system user would otherwise keep for another minute.
BENS_TASK = "sudo -u ben taskd run --constraint node=lab1 -- true && sudo systemctl restart taskd-tasks"
ROOT_LOGINS = "for host in lab2 lab3; do ssh $host sudo cp -r .ssh /root; done"


def block(page: str, text: str) -> str:
    """Return the first code block of `page` that contains `text`."""
    return next(fence.text for fence in fences((GUIDES / page).read_text()) if text in fence.text)


def make_shared_directory(directory: str) -> str:
    """Return a shell command that creates a shared directory with the reader's files."""
    return f"{ONE_DISK} && sudo mkdir -p {directory} && sudo cp -r . {directory} && sudo chmod -R a+rwX {directory}"


def append_settings(file: str) -> str:
    """Return a shell command that appends `file` to the settings of lab1 and reloads them."""
    return f"cat {file} | sudo tee -a /etc/taskd/taskd.toml && sudo taskd reload"


def until(line: str) -> str:
    return f"until {line}; do sleep 0.2; done"


SWEEP_OF_LINES = """
import json, os, sys
if sys.argv[1] in ("2", "4", "6") and os.path.exists("wrong"):
    raise ValueError("negative step")
energy = 1 / int(sys.argv[1])
if "TASKD_RESULT_FILE" in os.environ:
    json.dump({"energy": energy}, open(os.environ["TASKD_RESULT_FILE"], "w"))
""".lstrip()

WEBHOOK = """
from http.server import BaseHTTPRequestHandler, HTTPServer

class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        print(self.rfile.read(int(self.headers["Content-Length"])), flush=True)
        self.send_response(200)
        self.end_headers()

HTTPServer(("", 8099), Handler).serve_forever()
"""

IN_THE_CLUSTER = {
    "checkpoints.md": GuideScenario(
        files={"requirements.txt": "", "train.py": CRASHING_TRAINING},
        failing=("taskd run",),
        check="taskd wait train && taskd fetch train && test -f model.pt",
        has_failed_tasks=True,
    ),
    "choose-machines.md": GuideScenario(files={"assemble": NOOP_SCRIPT}),
    "coming-from-celery.md": GuideScenario(
        files={"shop/tasks.py": block("coming-from-celery.md", "def send_mail")},
        running={"taskd start": READY},
        check="""taskd submit --type shop.tasks.send_mail --params '{"order_id": 1}' --wait""",
        machine="lab4",
    ),
    "conda-and-containers.md": GuideScenario(
        files={"software.toml": block("conda-and-containers.md", "torch ="), "train.py": ""},
        before={
            "taskd run": "sudo python3 -m venv --without-pip /opt/envs/torch && sudo mkdir -p /nas/wing && "
            "sudo touch /nas/cfd.sif && " + append_settings("software.toml")
        },
    ),
    "configuration.md": GuideScenario(
        replacements={
            "sudoedit /etc": "sudo sed -i 's/^#slots = 0/slots = 4/' /etc",
            "mkdir -p ~/.config/taskd\n": "mkdir -p ~/.config/taskd  # on lab4\n",
            "taskd/taskd.toml\ntaskd config check": "taskd/taskd.toml  # on lab4\ntaskd config check  # on lab4",
            "fast taskd start --role worker": "fast taskd start --role worker  # on lab4",
            "cd /etc/taskd/secrets": f"{ROOT_SHELL}\ncd /etc/taskd/secrets",
            "api-token api-token.access\n": "api-token api-token.access\nexit\n",
        },
        prompts={"systemd-ask-password": ("token:", "s3cret")},
        running={"TASKD_WORKER_SLOTS=8": "key"},
        check="""taskd run --secret TOKEN=api-token --constraint node=lab1 --shell 'test "$TOKEN" = s3cret'""",
    ),
    "containers.md": GuideScenario(check="test -s worker.key", machine="lab4"),
    "convert-files.md": GuideScenario(
        files={
            **{f"{n}.avi": "video" for n in range(1, 4)},
            "2024/1.avi": "video",
            "a.png": "photo",
            "a b.wav": "song",
        },
        replacements={"videos.17": "videos.2"},
        before={
            "taskd submit --name videos": "cp 2.avi good && : > 2.avi",
            "taskd list --in videos": "{ taskd wait videos; cp good 2.avi; }",
            "cd /nas/videos": make_shared_directory("/nas/videos"),
        },
        check="cd - && ls 1.mp4 a.jpg 'a b.flac' converted/2024/1.mp4 converted/2.mp4 /nas/videos/3.mp4",
        has_failed_tasks=True,
    ),
    "cron-jobs.md": GuideScenario(
        files={"backup.sh": NOOP_SCRIPT, "report.sh": NOOP_SCRIPT, "report.toml": '[task.report]\nargv = ["true"]'},
        replacements={
            "30 2 * * *": f"30 {DISTANT_HOUR} * * *",
            "2026-12-22T02:30:00+01:00 (in 17h41m)": "…",
            "tomorrow 02:30": f"… {DISTANT_HOUR:02}:30",
        },
        before={
            "taskd schedule add": make_shared_directory("/srv"),
            "taskd schedule remove": """mkdir -p ~/.config/taskd && cd ~/.config/taskd && umask 077 && """
            """echo 'notify = "json://localhost"' > client.toml""",
        },
        check="taskd schedule remove nightly && taskd schedule remove report && taskd cancel --state scheduled",
    ),
    "dashboard.md": GuideScenario(
        replacements={"7799 lab1 taskd": "7799 lab2 taskd", "8800:127.0.0.1:7799 lab2": "8800:127.0.0.1:7799 lab3"},
        running={"taskd dashboard": "#code=", "ssh -L": "#code="},
        check="""python3 -c 'from urllib.request import urlopen; urlopen("http://127.0.0.1:8800/")'""",
    ),
    "gpus.md": GuideScenario(
        files={**PROJECT, "train": NOOP_SCRIPT, "torch.py": "class cuda:\n    get_device_name = lambda: 'a GPU'"}
    ),
    "http-services.md": GuideScenario(
        files={
            "digest.py": block("http-services.md", "class Digest"),
            "services.toml": block("http-services.md", "[api.restricted_users]"),
            "api-token": "s3cret",
            "api-token.access": 'users = ["anna"]',
        },
        replacements={"https://shop.example.org/jobs/sync": "http://127.0.0.1:8766/execute", '"since"': '"text"'},
        before={
            "python3 digest.py": f"{ONE_DISK} && {append_settings('services.toml')}",
            "taskd submit --http": "sudo install -o taskd -m 600 api-token* /etc/taskd/secrets",
        },
        # Later guides share the cluster, and `taskd doctor` fails while a stopped service is still registered.
        check="! taskd wait last && taskd show last | grep KeyError && sudo taskd service deregister digest && "
        "kill %1 && ! wait %1",
        has_failed_tasks=True,
    ),
    "interactive.md": GuideScenario(
        files={**PROJECT, "checkpoints/last": ""},
        replacements={"last.17": "last.1"},
        before={
            "taskd exec last.1": "taskd submit --project --array 1 -- sleep 600 && "
            + until("taskd exec last.1 -- true </dev/null"),
            "taskd exec last --": "taskd submit --project -- sleep 600 && "
            + until("taskd exec last -- true </dev/null"),
        },
        prompts={"taskd run -t": ("$ ", "exit"), "taskd exec last.1": ("$ ", "exit")},
        running={"taskd run --gpus": "forwards to the port"},
        check="tar -tf checkpoints.tar checkpoints/last && taskd cancel --state unfinished",
    ),
    "manage-results.md": GuideScenario(check="test -s model.pt -a -s runs/3/curve.csv"),
    "monitoring.md": GuideScenario(
        replacements={
            "taskd events --kind problem": "echo listening; taskd events --kind problem",
            "2026-03-02T09:00:00+01:00 to 2026-04-01T10:00:00+02:00": "… to …",
            block("monitoring.md", "$ taskd usage").partition("AT PEAK")[2]: "\n…\ntotal …\n…\n",
        },
        before={
            "taskd token create": f"{HTTPS} && sudo systemctl restart 'taskd@*'",
            "taskd usage": "taskd run -- true && sudo taskd run -- true",  # The total row needs two owners.
        },
        running={"taskd status -w": "lab3", "echo listening": "listening", "journalctl": "taskd"},
        check="test -s taskd.token -a -s taskd.crt && taskd token revoke prometheus",
        is_root=True,
    ),
    "networks.md": GuideScenario(
        replacements={"--join lab1 --join lab2": "--join 10.99.0.1 --join 10.99.0.2", "100.101.102.103": "10.99.0.1"},
        before={"taskd start": "sudo taskd key show --role worker | ssh lab4 .local/bin/taskd key import"},
        running={"taskd start": "joined lab1"},
        machine="lab4",
    ),
    "notifications.md": GuideScenario(
        files={**PROJECT, "webhook.py": WEBHOOK},
        replacements={"ntfys://ntfy.sh/YOUR-TOPIC": "json://lab1:8099"},
        before={"mkdir": "sudo systemd-run --unit webhook python3 $PWD/webhook.py"},
        check=until("sudo journalctl -u webhook | grep 'train: 12 succeeded'"),
    ),
    "office-computers.md": GuideScenario(
        replacements={
            "ws3 is paused by alice until 17:30": "lab1 is paused by anna until …",
            " 2 tasks continue.": "…",
        },
        check="taskd resume",
    ),
    "parameter-sweeps.md": GuideScenario(
        files={
            "requirements.txt": "",
            "train.py": block("parameter-sweeps.md", "import argparse") + "open('model.pt', 'w').close()",
            "runs.csv": block("parameter-sweeps.md", "lr,seed"),
            "sim": NOOP_SCRIPT,
            "sim.py": SWEEP_OF_LINES,
            "wrong": "",
        },
        replacements={
            "seq 300": "seq 6",
            "1-300": "1-3",
            "300 of 300  297": "6 of 6  3",
            ".17, .203, .288": ".2, .4, .6",
            ".17": ".2",
            "line 4, in": "line 3, in",
        },
        before={
            "cd /shared/project": make_shared_directory("/shared/project"),
            "taskd retry last": "rm /shared/project/wrong",
        },
        failing=("seq 6",),
        check="taskd wait last && ls out/6.stderr ~-/runs/lr-0.1/4/model.pt",
        has_failed_tasks=True,
    ),
    "pipelines.md": GuideScenario(
        files={
            "fetch.sh": "#!/bin/sh\nmkdir -p parts",
            "scan.sh": '#!/bin/sh\nif [ -e damaged -a "$1" = 3 ]; then echo part 3 is damaged >&2; exit 1; fi\n',
            "report.sh": NOOP_SCRIPT,
            "sim.py": SWEEP_OF_LINES + "print(energy, file=open('energy.csv', 'w'))",
            "report.py": "import json, os\n" + block("pipelines.md", "TASKD_INPUTS"),
            "nightly.toml": block("pipelines.md", "[task.fetch]").replace("1-40", "1-4"),
            "parts/a": "",
            "raw/a.fastq": "ACGT",
            "sample.sh": 'wc -c "$1" > counts.tsv',
        },
        replacements={
            "1-40": "1-4",
            "1-300": "1-3",
            "300 results, the lowest energy is 0.0033": "3 results, the lowest energy is 0.3333",
            "$ taskd submit --after last --cwd .": "$ cd /shared/nightly\n$ taskd submit --after last --cwd .",
            "39 succeeded": "3 succeeded",
            "13": "3",
            "43 of 43  40": "7 of 7  4",
            "nightly-141f": "nightly-…",
        },
        before={
            "taskd submit --name download": make_shared_directory("/shared/nightly"),
            "cd /shared/nightly": "taskd submit --array 1-3 --send sim.py -- python3 sim.py {}",
            "taskd submit --from-toml": "touch /shared/nightly/damaged",
        },
        failing=("taskd submit --from-toml",),
        check="taskd wait last && test $(wc -l < all.csv) = 3",
        has_failed_tasks=True,
    ),
    "python-projects.md": GuideScenario(
        files={
            "requirements.txt": "numpy>=2",
            "train.py": "import numpy\nprint('epoch 1: loss 0.93')",
            "script.py": block("python-projects.md", "# /// script"),
            "data/1": "",
            "checkpoints/last": "",
            ".env": "",
            "runs/1": "",
            ".gitignore": ".env\nruns/",
        },
        replacements={
            "taskd: lab3 installs 41 packages": "…",  # A single package may be installed before the client polls.
            "14 files": "6 files",
            "41 packages": "1 package",
            "--script train.py": "--script script.py",
        },
        before={
            "pip wheel": "python3 -m venv ~/pip && ln -sf ~/pip/bin/pip ~/.local/bin",
            "uv export": "uv init --bare --name project",
        },
        check="ls wheelhouse/numpy* && grep numpy /tmp/requirements.txt",
    ),
    "python-tasks.md": GuideScenario(
        files={"gallery/__init__.py": "", "gallery/tasks.py": block("python-tasks.md", "def resize")},
        replacements={"cd /srv/app": "cd ."},
        running={"taskd start": READY},
        machine="lab4",
    ),
    "queues.md": GuideScenario(
        files=dict.fromkeys(["urgent", "fit", "build", "assemble"], NOOP_SCRIPT),
        before={
            "taskd submit --cpus 16": "for host in lab1 lab2 lab3; do "
            "taskd submit --cpus 1 --name other --constraint node=$host -- sleep 600; done && "
            + until("test $(taskd list --name other --state running --json | wc -l) = 3")
        },
        check="taskd cancel --name other",
    ),
    "retries-and-timeouts.md": GuideScenario(
        files={"download.sh": "#!/bin/sh\necho begun; sleep 600", "sim.py": f"{SIM}\nassert sys.argv[1] != '3'"},
        replacements={
            "1-300": "1-3",
            "nano sim.py": "taskd wait last; sed -i /assert/d sim.py",
            "300 of 300  300": "3 of 3  3",
        },
        before={
            "taskd show": until("taskd logs download | grep -q begun"),
            "taskd retry download": "{ taskd wait last; true; }",
            "taskd retry last --memory": "{ taskd run --memory 16MiB --shell "
            """'python3 -c "print(len(b\\"x\\" * 10**8)); __import__(\\"time\\").sleep(2)"'; true; }""",
        },
        check="taskd cancel download",
        has_failed_tasks=True,
    ),
    "run-commands.md": GuideScenario(
        files={"sim.py": SIM, "sim": "#!/bin/sh\necho 1; echo 2", "words.txt": "b\na\n", "hosts": "lab2\nlab3\n"},
        before={
            "taskd run --cwd": make_shared_directory("/nas/project"),
            "zcat": "echo error | gzip > log.gz",
            "while read": "taskd node resume lab2 && taskd node resume lab3",
        },
        check="ls result-7.csv && test $(cat last.txt) = 2",
    ),
    "send-and-fetch-files.md": GuideScenario(
        files={
            "sim.py": f"{SIM}\nimport os\nos.mkdir('out')",
            "train.py": "import sys\nif 'images' in sys.argv:\n    open('images/1.png')\nopen('model.pt', 'w')",
            "data/1": "",
            "images/1.png": "",
        },
        replacements={"/shared/data/ocean.nc": "ocean.nc"},  # sim.py uses its argument in a file name.
        check="ls -d out result-7.csv results/result-7.csv results/result-sim.py.csv runs/0.01/model.pt",
    ),
    "slurm-scripts.md": GuideScenario(
        files={
            "sweep.sh": block("slurm-scripts.md", "sweep-%A"),
            "sim.py": "import time\ntime.sleep(600)",
            "job.sh": NOOP_SCRIPT,
        },
        replacements={
            "`sweep.sh` is an": f"```sh\n{block('slurm-scripts.md', 'slurm install')}```\n",  # The setup comes first.
            "%20": "%1",
            "$ squeue": f"$ {until('squeue -t R | grep -q sweep')}\n$ squeue --name=sweep.sh",
            "100000420": "…",
            "0:07": "…",
            "(JobArrayTaskLimit)\n": "(JobArrayTaskLimit)\n$ scancel --me && rm -f slurm-*.out\n",
        },
        running={"taskd start": READY},
        check=until("ls slurm-*.out"),
        machine="lab4",
    ),
    "troubleshooting.md": GuideScenario(before={"taskd status": "taskd run -- true"}),
    "web-applications.md": GuideScenario(
        files={"shop/__init__.py": HANDLER, "shop/tasks.py": HANDLER.replace("confirm", "bill")},
        replacements={"export DJANGO_SETTINGS_MODULE": "export OTHER_SETTINGS_MODULE"},
        running={"taskd start": READY},
        check="taskd submit --type shop.confirm --wait",
        machine="lab4",
    ),
    "windows-and-macos.md": GuideScenario(
        files={"sim.py": "import os\nos.mkdir('out')\nopen('out/a.csv', 'w')"},
        replacements={
            "uv tool install .        #": "(cd ~/taskd && uv tool install .)  # on lab4 #",
            "chmod 600 ~/laptop.access": "chmod 600 ~/laptop.access  # on lab4",
            "=~/laptop.access\n   taskd doctor": "=~/laptop.access  # on lab4\n   taskd doctor  # on lab4",
            "'out/*.csv' -- python3 sim.py": "'out/*.csv' -- python3 sim.py  # on lab4",
        },
        before={"sudo systemctl": HTTPS, "chmod 600": "scp laptop.access lab4:"},
        check="ssh lab4 ls $PWD/out/a.csv",
    ),
    # These two come last, because they replace the key and the database.
    "users-and-permissions.md": GuideScenario(
        replacements={"taskd-task-07": "$(taskd node users | awk '$2 == \"ben\" { print $1 }')", "-d anna": "-d ben"},
        before={
            "sudo gpasswd -a anna": f"{ROOT_LOGINS} && sudo useradd ben",
            "sudo gpasswd -a taskd-task": "sudo groupadd lab && sudo mkdir -p /shared/project",
            "taskd node users": BENS_TASK,
            "sudo gpasswd -d": f"{BENS_TASK} && sudo taskd token create anna-laptop",
        },
        check="""sudo taskd key show --role worker | ssh root@lab2 "taskd key import && systemctl reload 'taskd@*'" """,
    ),
    "backup.md": GuideScenario(
        replacements={"2026-03-01": "$(date +%F)"},
        is_root=True,
    ),
}

INSTALL = "uv tool install --quiet ~/taskd'[postgres]'"
SERVICE = 'sudo "$(which taskd)" install --role scheduler,worker --now'
PACKAGE = "sudo dpkg -i /mnt/dist/*.deb"
IN_OPT = (
    "sudo apt-get purge -y taskd-cluster && sudo python3 -m venv /opt/taskd && sudo /opt/taskd/bin/pip install ~/taskd"
    " && sudo /opt/taskd/bin/taskd install --role scheduler,worker --now"
)
IN_THE_CHECKOUT = "cp -r /mnt/taskd/. /mnt/dist ."
REJECTED_TASK = """SELECT taskd_outbox.submit('{"type": "confirm"}')"""

# These start from machines without taskd.
ON_NEW_MACHINES = {
    "install.md": GuideScenario(
        replacements={
            "/path/to/your/application": "six",
            "after she logs in again\n": "\nnewgrp taskd\nnewgrp taskd-admin\n",
            "# on the first machine": "# on lab4",
            "# on each other machine": "# on lab5",
            "taskd start --role worker\n": "taskd start --role worker  # on lab5\n",
            block("install.md", "nohup"): "".join(
                f"{line.partition('  #')[0]}  # on lab5\n" for line in block("install.md", "nohup").splitlines()
            ),
        },
        before={
            "uv tool install": IN_THE_CHECKOUT,
            "sudo apt install": "taskd node remove lab2 lab3 && taskd uninstall --role scheduler,worker --purge"
            " && uv tool uninstall taskd-cluster",
            "scp": "ssh lab2 rm -r taskd",
            "sudo python3 -m venv": "sudo apt-get purge -y taskd-cluster",
            "sudo systemctl enable": "sudo taskd uninstall --role worker --purge"
            f" && {ROOT_LOGINS} && {PACKAGE} && ssh lab2 '{PACKAGE}' && sudo gpasswd -a anna taskd-admin",
            "taskd node drain": until("taskd node list | grep -q 'lab2.*worker'"),
            "taskd start --role scheduler": "for host in lab4 lab5; do ssh $host uv tool install ./taskd; done",
            "kill -HUP": until("ssh lab5 grep -q joined taskd-lab5.log"),
            "kill $(cat": until("ssh lab5 grep -q reloaded taskd-lab5.log"),
        },
        prompts={"taskd node add": ("[y/N]", "n")},
        running={"taskd start --role scheduler": READY, "taskd start --role worker": "joined lab4"},
        check="wait %1",
    ),
    "machines.md": GuideScenario(
        replacements={"ws{1..18}": "lab{4..5}", "git pull": """sed -i 's/^VERSION = "/&9/' taskd/version.py"""},
        before={"taskd install": f"{IN_THE_CHECKOUT} && {INSTALL}"},
        prompts={"taskd node add lab2 lab3": ("[y/N]", "n")},
        check="taskd doctor",
    ),
    "postgresql-transactions.md": GuideScenario(
        files={"shop_tasks.py": block("postgresql-transactions.md", "def confirm"), "refused.sql": REJECTED_TASK},
        replacements={"01a2982a-…": "…"},
        before={
            "TASKD_WORKER_HANDLERS": f"{INSTALL} && sudo -u postgres createuser shop && sudo -u postgres createdb shop",
            "taskd forward postgresql:///shop --status": "sudo -u postgres psql shop < refused.sql && "
            + until("{ taskd forward postgresql:///shop --status; true; } | grep -q rejected:"),
            "taskd forward --sql shop |": f"pkill -INT -f 'taskd (start|forward)[ ]'; {SERVICE}",
        },
        running={"TASKD_WORKER_HANDLERS": READY, "taskd forward postgresql:///shop --type": "forward"},
        check=until("""sudo -u postgres psql -c 'select usename from pg_stat_activity' | grep taskd-forward"""),
    ),
    "shared-database.md": GuideScenario(
        replacements={"PostgreSQL 17": "PostgreSQL …", "0.3 ms": "…", "createuser --pwprompt": "createuser"},
        before={
            "sudo -u postgres createuser": f"{INSTALL} && {SERVICE} && sudo taskd run -- true"
            " && echo 127.0.0.1 db1 db2 | sudo tee -a /etc/hosts"
            " && sudo sed -i s/scram-sha-256/trust/ /etc/postgresql/*/main/pg_hba.conf"
            " && sudo systemctl reload postgresql",
            "sudo --user=taskd taskd store move --back": "sudo systemctl stop taskd@scheduler && "
            + block("shared-database.md", "store move --state-dir").strip(),
        },
        check="sudo systemctl start taskd@scheduler && " + until("sudo taskd list | grep succeeded"),
    ),
    "uninstall.md": GuideScenario(
        replacements={"# on another machine": "# on lab1"},
        before={
            "sudo taskd node drain": f"{INSTALL} && {SERVICE} && ssh lab2 '{PACKAGE}' && taskd node add lab2",
        },
        prompts={"sudo apt purge": ("[Y/n]", "y")},
        check="! command -v taskd && ! ls /etc/taskd && ! ssh lab2 ls /var/lib/taskd",
    ),
    "upgrade.md": GuideScenario(
        before={
            "sudo taskd backup": f"{IN_THE_CHECKOUT} && cp dist/*.deb . && {PACKAGE} && {SERVICE}",
            "sudo /opt/taskd": IN_OPT,
        },
        replacements={"apt install": "apt install --reinstall"},
        check="sudo taskd run -- true",
    ),
}
