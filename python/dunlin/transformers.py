"""A callback for the ``Trainer`` of Hugging Face Transformers."""

from __future__ import annotations

import logging
import signal
import warnings
from typing import Any, ClassVar

import torch
import torch.distributed as dist
from transformers import TrainerCallback

from ._distributed.settings import INTERRUPTED_EXIT_CODE

__all__ = ["PreemptionCallback"]

_LOG = logging.getLogger("dunlin")


class PreemptionCallback(TrainerCallback):
    """Saves a checkpoint and exits with code 3 when any rank receives a preemption notice.

    A notice arrives as ``SIGTERM``, which Kubernetes and Slurm send. ``dunlin run --notice aws`` (or ``gcp`` or
    ``azure``) sends it when the cloud provider announces a preemption. All ranks then finish the same optimizer step,
    and the ``Trainer`` writes an ordinary checkpoint for ``train(resume_from_checkpoint=True)``. An evaluation that is
    due in that step runs first, because a resumed ``Trainer`` cannot make up for it. If the step is the last one,
    ``train()`` returns as usual.

    ```python
    Trainer(model, arguments, train_dataset=dataset, callbacks=[PreemptionCallback()])
    ```

    Parameters
    ----------
    check_every
        The number of optimizer steps between two checks for a notice. Each check is a collective of all ranks.
    """

    #: Whether this process has a notice. One from the last step of a ``Trainer`` stops the next ``Trainer``.
    _has_notice: ClassVar[bool] = False

    def __init__(self, check_every: int = 1) -> None:
        if not isinstance(check_every, int) or check_every < 1:
            raise ValueError(f"PreemptionCallback: check_every={check_every!r}; expected a positive number of steps")
        self._check_every = check_every
        self._is_stopping = self._awaits_epoch_end = False
        self._previous_handler: Any = None
        #: The script's ``save_strategy``, while another one replaces it.
        self._save_strategy: Any = None

    def on_train_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Start listening for a notice."""
        if getattr(args, "enable_jit_checkpoint", False):
            raise ValueError("PreemptionCallback: enable_jit_checkpoint=True handles SIGTERM too; use only one of them")
        if getattr(args, "save_only_model", False):
            raise ValueError("PreemptionCallback: resuming needs the optimizer's state; set save_only_model=False")
        if state.global_step >= state.max_steps and state.epoch % 1:
            warnings.warn(
                f"dunlin: the checkpoint has reached max_steps={state.max_steps}, but Trainer will take another step; "
                "load the finished model instead of resuming",
                RuntimeWarning,
                stacklevel=1,
            )
        self._is_stopping = self._awaits_epoch_end = False
        if signal.getsignal(signal.SIGTERM) != self._record_notice:
            self._previous_handler = signal.signal(signal.SIGTERM, self._record_notice)

    def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Request a checkpoint if any rank has a notice."""
        if state.global_step % self._check_every or not self._any_rank_has_notice(args):
            return
        if not control.should_training_stop:  # A resumed Trainer would take a step beyond the last one.
            # A resumed Trainer would also skip the end of a finished epoch, including its evaluation.
            self._awaits_epoch_end = state.epoch % 1 == 0
            self._is_stopping = control.should_save = not self._awaits_epoch_end

    def on_epoch_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Request the checkpoint for a notice in the last step of the epoch."""
        if self._awaits_epoch_end:
            self._is_stopping = control.should_save = True

    def on_evaluate(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Keep ``save_strategy="best"`` from canceling the requested checkpoint if the model has not improved."""
        if self._is_stopping and args.save_strategy == "best":
            self._save_strategy, args.save_strategy = args.save_strategy, type(args.save_strategy)("steps")

    def on_save(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Exit once the requested checkpoint is complete, so that the script does not save an unfinished model."""
        if self._save_strategy is not None:
            args.save_strategy, self._save_strategy = self._save_strategy, None
        if not self._is_stopping or control.should_training_stop:  # The evaluation may have caused an early stop.
            return
        if args.world_size > 1:
            dist.barrier()
        if state.is_world_process_zero:
            _LOG.warning("dunlin: preemption notice; saved step %d to %s", state.global_step, args.output_dir)
        PreemptionCallback._has_notice = False
        raise SystemExit(INTERRUPTED_EXIT_CODE)

    def on_train_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Stop listening."""
        signal.signal(signal.SIGTERM, self._previous_handler or signal.SIG_DFL)

    def _record_notice(self, *_: object) -> None:
        PreemptionCallback._has_notice = True

    def _any_rank_has_notice(self, args: Any) -> bool:
        flag = torch.tensor(int(self._has_notice), device=args.device)
        if args.world_size > 1:
            dist.all_reduce(flag, dist.ReduceOp.MAX)
        return bool(flag)
