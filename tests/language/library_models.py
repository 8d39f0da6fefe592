"""Small models of transformers, with chat templates of several kinds."""

from functools import partial
from unittest.mock import patch

import pytest
import torch

from dfl_unlearn.language.tiny import authors

tf, peft = map(pytest.importorskip, ("transformers", "peft"))

on_base = partial(peft.PeftModel.from_pretrained, torch_device="cpu")


def loaded_by_peft(name):
    with patch("peft.peft_model.infer_device", return_value="cpu"):
        return peft.AutoPeftModelForCausalLM.from_pretrained(name)


TEXTS = authors(2)
SIZES = {
    "hidden_size": 16,
    "intermediate_size": 16,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "initializer_range": 0.3,
}
TURNS = (
    "{% for m in messages %}[{{ m.role }}]{{ m.content }}{{ eos_token }}{% endfor %}"
)
OPENING = "{% if add_generation_prompt %}[assistant]{% endif %}"
CHAT = TURNS + OPENING
LAST_TURN = (  # the system message joins a question only until it is answered
    "{% for m in messages %}{% if m.role == 'user' %}<ask>"
    "{% if loop.last and not loop.first %}{{ messages[0].content }} | {% endif %}"
    "{{ m.content }}</ask>"
    "{% elif m.role == 'assistant' %} {{ m.content }}{{ eos_token }}{% endif %}"
    "{% endfor %}"
)
PICTURED = (
    "{% for m in messages %}{{ m.role }} : {% for part in m.content %}"
    "{{ '<image>' if part.type == 'image' else part.text }} {% endfor %}? {% endfor %}"
    "{% if add_generation_prompt %}assistant :{% endif %}"
)


def llama(template=CHAT, **options):
    torch.manual_seed(0)
    tokenizer = tf.ByT5Tokenizer(chat_template=template)
    config = tf.LlamaConfig(vocab_size=len(tokenizer), **SIZES, **options)
    return tf.LlamaForCausalLM(config), tokenizer


def visual_parts(tower, tokenizer):
    vision = {**SIZES, "image_size": 32, "patch_size": 8}
    text = {**SIZES, "model_type": "llama", "vocab_size": len(tokenizer) + 9}
    if tower == "idefics3":
        images = tf.Idefics3ImageProcessor(
            size={"longest_edge": 128}, max_image_size={"longest_edge": 32}
        )
        processor = tf.Idefics3Processor(
            images, tokenizer, image_seq_len=4, chat_template=PICTURED
        )
        config = tf.Idefics3Config(
            vision_config=vision,
            text_config=text,
            image_token_id=processor.image_token_id,
            pad_token_id=0,
        )
        return tf.Idefics3ForConditionalGeneration(config), processor
    images = tf.CLIPImageProcessor(size={"shortest_edge": 32}, crop_size=32)
    if tower == "siglip":
        images = tf.SiglipImageProcessor(size={"height": 32, "width": 32})
    strategy = {
        "vision_feature_select_strategy": "default" if tower == "clip" else "full"
    }
    processor = tf.LlavaProcessor(
        images,
        tokenizer,
        patch_size=8,
        num_additional_image_tokens=int(tower == "clip"),
        chat_template=PICTURED,
        **strategy,
    )
    config = tf.LlavaConfig(
        vision_config=vision | {"model_type": f"{tower}_vision_model"},
        text_config=text,
        image_token_index=processor.image_token_id,
        **strategy,
    )
    return tf.LlavaForConditionalGeneration(config), processor


def lora(**options):
    usual = {"r": 2, "target_modules": ["q_proj", "v_proj"], "task_type": "CAUSAL_LM"}
    return peft.LoraConfig(**usual | options)


def adapted(config):
    """A Llama with tied embeddings and biases that differ from 0, and an adapter."""
    network, _ = llama(tie_word_embeddings=True, attention_bias=True)
    for name, parameter in network.named_parameters():
        if name.endswith("bias"):
            parameter.detach().normal_()
    return peft.get_peft_model(network, config).eval()


def hub_with_two_revisions(cache, monkeypatch):
    """Fill an offline cache; return two names of an adapter on the older revision."""
    from huggingface_hub import constants

    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(cache))
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)

    def publish(name, branch, commit, *parts):
        repository = cache / f"models--lab--{name}"
        (repository / "refs").mkdir(parents=True, exist_ok=True)
        (repository / "refs" / branch).write_text(commit)
        for part in parts:
            part.save_pretrained(repository / "snapshots" / commit)
        return repository / "snapshots" / commit

    network, tokenizer = llama(None)
    publish("base", "old", "1" * 40, network, tokenizer)
    network.lm_head.weight.detach().mul_(2)
    publish("base", "main", "2" * 40, network, tokenizer)
    base = tf.AutoModelForCausalLM.from_pretrained("lab/base", revision="old")
    trained = peft.get_peft_model(base, lora(init_lora_weights=False), revision="old")
    folder = publish("adapter", "main", "3" * 40, trained, tokenizer)
    absent = cache / "models--lab--adapter" / ".no_exist" / folder.name
    absent.mkdir(parents=True, exist_ok=True)
    (absent / "config.json").touch()  # as after a download
    return {"folder": str(folder), "hub": "lab/adapter"}
