"""Job state names in filters."""

import pytest

from taskd.errors import InvalidRequest
from taskd.integrations.slurm.commands import sacct, squeue


def test_all_slurm_states_are_accepted():
    codes = "BF,CA,CD,CF,CG,DL,F,NF,OOM,PD,PR,R,RD,RF,RH,RQ,RS,RV,SI,SE,SO,ST,S,TO"
    assert squeue.STATES.read(codes) == squeue.STATES.read("all")
    names = "resv_del_hold,requeue_fed,requeue_hold,signaling,stage_out"
    assert sacct.STATE.read(names) == sacct.STATE.read("RD,RF,RH,SI,SO")


def test_squeue_error_identifies_unknown_job_state():
    with pytest.raises(InvalidRequest, match="busy is not a job state"):
        squeue.COMMAND.parse(["--states=R,busy,PD"])
