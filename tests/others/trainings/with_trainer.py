"""Hugging Face's Trainer references its best checkpoint by absolute path, and deletes the others."""

from pathlib import Path

import pace
import transformers
from transformers.trainer_utils import get_last_checkpoint


class Pace(transformers.TrainerCallback):
    def on_step_begin(self, args, state, control, **_):
        pace.begin(state.global_step)


out = Path(__file__).parent / "out"
transformers.set_seed(0)
config = transformers.BertConfig(
    vocab_size=8, hidden_size=8, num_hidden_layers=1, num_attention_heads=1, intermediate_size=8
)
trainer = transformers.Trainer(
    transformers.BertForSequenceClassification(config),
    transformers.TrainingArguments(
        str(out),
        num_train_epochs=50,
        learning_rate=0.01,
        eval_strategy="epoch",
        save_strategy="epoch",
        save_total_limit=2,
        load_best_model_at_end=True,
        disable_tqdm=True,
        report_to="none",
    ),
    # The labels contradict each other, so the best model is the first, and must survive all interruptions.
    train_dataset=[{"input_ids": [1, 2, 3], "label": 0}],
    eval_dataset=[{"input_ids": [1, 2, 3], "label": 1}],
    callbacks=[Pace()],
)
trainer.train(resume_from_checkpoint=get_last_checkpoint(out))
trainer.save_model("model")
