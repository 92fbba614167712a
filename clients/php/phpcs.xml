<?xml version="1.0"?>
<ruleset name="taskd">
    <rule ref="PSR12"/>
    <rule ref="Generic.PHP.RequireStrictTypes"/>
    <arg name="extensions" value="php"/>
    <file>.</file>
    <file>../../examples/microservices</file>
    <exclude-pattern>*/vendor/*</exclude-pattern>
</ruleset>
